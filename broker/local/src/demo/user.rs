//! A sample user with a quota, for the console's Security page. The demo's listeners do not authenticate, so neither
//! affects a client.

use alluvium_client::failure::Failure;
use serde_json::json;

use super::api::Api;

const USER: &str = "barista";

pub(super) async fn create(urls: &[String]) -> Result<(), Failure> {
    let mut api = Api::new(USER, urls);
    // Nobody learns the password, so the user is no way into a kept cluster that is secured later.
    let password = uuid::Uuid::new_v4().to_string();
    api.call("POST", "/v1/users", json!({"name": USER, "password": password})).await?;
    let quota = json!({"entity": {"user": USER}, "values": {"producer_byte_rate": 1 << 20}});
    api.call("PATCH", "/v1/quotas", quota).await.map(drop)
}
