//! A sample user with a quota, for the console's Security page. The demo's listeners do not authenticate, so neither
//! affects a client.

use alluvium_api::users::{NewUser, Quotas};
use alluvium_client::failure::Failure;

use super::api::Api;

const USER: &str = "barista";
const BYTES_PER_SECOND: f64 = 1024.0 * 1024.0;

pub(super) async fn create(urls: &[String]) -> Result<(), Failure> {
    let mut api = Api::new(USER, urls);

    // Nobody learns the password, so nobody can log in as this user if the data is kept and secured later.
    let password = uuid::Uuid::new_v4().to_string();
    api.call("POST", "/v1/users", &NewUser { name: USER.to_owned(), password }).await?;

    let quota = Quotas {
        entity: [("user".to_owned(), Some(USER.to_owned()))].into(),
        values: [("producer_byte_rate".to_owned(), Some(BYTES_PER_SECOND))].into(),
    };
    api.call("PATCH", "/v1/quotas", &quota).await.map(drop)
}
