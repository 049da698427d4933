// Uses the generated gRPC client. The arguments are the HTTP addresses of three nodes.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	api "alluvium/v1"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal[T comparable](got, want T) {
	if got != want {
		log.Panicf("got %v, want %v", got, want)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// topics sends all requests before it reads a response. It reads half of the records through each of two other nodes.
func topics(ctx context.Context, nodes []*grpc.ClientConn) {
	const count = 100
	producer := must(api.NewTopicsClient(nodes[0]).ProduceStream(ctx))
	for at := range count {
		check(producer.Send(&api.ProduceRequest{Topic: "events", Records: []*api.Record{{Key: fmt.Append(nil, at)}}}))
	}
	check(producer.CloseSend())
	keys := map[[2]int64]string{}
	for at := range count {
		response := must(producer.Recv())
		keys[[2]int64{int64(response.Partitions[0]), response.Offsets[0]}] = fmt.Sprint(at)
	}
	equal(errorOf(producer.Recv()), io.EOF)

	next := ""
	for _, node := range nodes[1:] {
		request := &api.ReadRequest{Topic: "events", Offset: next, Follow: true, Limit: count / 2}
		reader := must(api.NewTopicsClient(node).Read(ctx, request))
		for response, err := reader.Recv(); err != io.EOF; response, err = reader.Recv() {
			check(err)
			for _, record := range response.Records {
				position := [2]int64{int64(record.GetPartition()), record.GetOffset()}
				equal(string(record.Key), keys[position])
				delete(keys, position)
			}
			next = response.Next
		}
	}
	equal(len(keys), 0)
	_, err := api.NewTopicsClient(nodes[0]).Produce(ctx, &api.ProduceRequest{Topic: "not a name", Records: []*api.Record{{}}})
	equal(status.Code(err), codes.InvalidArgument)
}

// work completes each job with its payload in upper case, and rejects a job without a payload.
func work(worker api.Queues_WorkClient) {
	for response, err := worker.Recv(); err != io.EOF; response, err = worker.Recv() {
		check(err)
		equal(len(response.Failures), 0)
		for _, delivery := range response.Deliveries {
			verdict := &api.Verdict{Receipt: delivery.Receipt, Action: api.Action_REJECT, Reason: new("no payload")}
			if payload := string(delivery.Record.Value); payload != "" {
				verdict = &api.Verdict{Receipt: delivery.Receipt, Action: api.Action_ACK, Result: []byte(strings.ToUpper(payload))}
			}
			check(worker.Send(&api.WorkRequest{Credit: 1, Verdicts: []*api.Verdict{verdict}}))
		}
	}
}

func jobs(ctx context.Context, nodes []*grpc.ClientConn) {
	client := api.NewJobsClient(nodes[0])
	must(client.Submit(ctx, &api.SubmitRequest{Queue: "shouts", Id: "empty"}))
	waiting := &api.JobRequest{Queue: "shouts", Id: "empty", WaitMs: 30_000}
	brief, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	equal(status.Code(errorOf(client.Get(brief, waiting))), codes.DeadlineExceeded)

	worker := must(api.NewQueuesClient(nodes[1]).Work(ctx))
	check(worker.Send(&api.WorkRequest{Queue: "shouts", Credit: 1}))
	go work(worker)
	failed := must(api.NewJobsClient(nodes[2]).Get(ctx, waiting))
	equal(failed.State, api.JobState_FAILED)
	equal(failed.GetError(), "no payload")
	done := must(client.Submit(ctx, &api.SubmitRequest{Queue: "shouts", Payload: []byte("hello"), WaitMs: 30_000}))
	equal(done.State, api.JobState_COMPLETED)
	equal(string(done.Result), "HELLO")
}

func main() {
	ctx := context.Background()
	var nodes []*grpc.ClientConn
	for _, address := range os.Args[1:] {
		nodes = append(nodes, must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))))
	}
	watch := must(health.NewHealthClient(nodes[0]).Watch(ctx, &health.HealthCheckRequest{Service: "alluvium.v1.Topics"}))
	equal(must(watch.Recv()).Status, health.HealthCheckResponse_SERVING)
	topics(ctx, nodes)
	jobs(ctx, nodes)
	fmt.Println("ok")
}
