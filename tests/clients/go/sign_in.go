package main

import (
	"crypto/tls"
	"crypto/x509"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

// signIn returns the options for TLS and a sign-in as ann, if CERTIFICATES names a folder.
func signIn() []kgo.Opt {
	folder := os.Getenv("CERTIFICATES")
	if folder == "" {
		return nil
	}
	issuer, err := os.ReadFile(folder + "/ca.pem")
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(issuer)
	own, err := tls.LoadX509KeyPair(folder+"/client.pem", folder+"/client.pem")
	check(err)
	return []kgo.Opt{
		kgo.DialTLSConfig(&tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}}),
		kgo.SASL(plain.Auth{User: "ann", Pass: "secret"}.AsMechanism()),
	}
}
