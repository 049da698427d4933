//! What a client without credentials can make the mechanisms allocate.

use std::net::Ipv4Addr;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use proptest::prelude::*;

use super::*;

fn bearer(header: &str, claims: &str) -> String {
    let parts = [&*format!(r#"{{"alg":"EdDSA","x":{header}}}"#), claims, &"s".repeat(64)]
        .map(|it| BASE64_URL_SAFE_NO_PAD.encode(it));
    format!("n,,\x01auth=Bearer {}\x01\x01", parts.join("."))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn the_densest_logins_fit_their_charge(count in prop_oneof![1..4_usize, 4..64_usize, 2000..5000_usize]) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let keys = tempfile::NamedTempFile::new().unwrap();
        let point = BASE64_URL_SAFE_NO_PAD.encode([9; 32]);
        std::fs::write(&keys, format!(r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","x":"{point}"}}]}}"#)).unwrap();
        let oauth = OauthSettings {
            groups_claim: None,
            sign_on: None,
            url: format!("file:{}", keys.path().display()),
            refresh: Duration::from_secs(3600),
            audiences: Vec::new(),
            issuer: None,
            user_claim: "sub".to_owned(),
            reserved_user: None,
            skew_seconds: 0,
        };
        let settings = SaslSettings {
            mechanisms: Mechanism::ALL.into(),
            fixed_users: FixedUsers::default(),
            oauth: Some(oauth),
            session: None,
            failure_delay: Duration::ZERO,
            frame_bytes: usize::MAX,
        };
        let sasl = Sasl::start(settings, std::path::Path::new(""), runtime.handle()).unwrap();
        let access = Access::default();
        let list = |item: &str| format!("[{}]", vec![item; count].join(","));
        let long = "=2Caaaaaaa".repeat(count);
        for (mechanism, message) in [
            (Mechanism::OauthBearer, bearer(&list(r#"{"":{"":0}}"#), "{}")),
            (Mechanism::OauthBearer, bearer(&list("[0]"), "{}")),
            (Mechanism::OauthBearer, bearer(&format!(r#""{long}\n""#), "{}")),
            (Mechanism::OauthBearer, bearer("0", &list(r#"{"":0}"#))),
            (Mechanism::Scram(Scram::Sha256), format!("n,,n=u,r={long}")),
            (Mechanism::Scram(Scram::Sha512), format!("n,a={long},n={long},r=r")),
            (Mechanism::Plain, format!("\0u\0{long}")),
        ] {
            let step = sasl.step(&access, Ipv4Addr::LOCALHOST.into(), Expected::First(mechanism), message.as_bytes());
            let real = allocation_counter::measure(|| drop(runtime.block_on(step)));
            prop_assert!(real.bytes_max as usize <= working_memory(message.len()) * 2 / 3, "{real:?} for {message:.80}");
        }
    }
}
