//! The actions on queues, their attributes and their tags.
//!
//! A queue's `definition` has the attributes and tags that SQS clients have declared. `Queue::attributes` are those in effect,
//! which an operator's settings may override. `Given` is a map of names to values, as a client sends it.

use std::sync::Arc;

use alluvium_service::operations::sqs::{self, Attributes, Definition, Fifo, Queue};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    attributes::{self, COUNTS, Given, OPTIONAL, check_tags},
    batch::{MAX_NAME_BYTES, is_valid_name},
    error::{Error, Kind, Result, check_range, missing},
    request::{Request, queue_name},
};

/// The retention period that a queue has on AWS unless it sets another.
const AWS_DEFAULT_RETENTION_SECONDS: u32 = 4 * 24 * 60 * 60;
const MAX_LISTED_QUEUES: u32 = 1000;
const FIFO_SUFFIX: &str = ".fifo";

/// The parameters of all these actions.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Parameters {
    queue_name: Option<String>,
    queue_url: Option<String>,
    attributes: Option<Given>,
    attribute_names: Option<Vec<String>>,
    #[serde(alias = "tags")]
    tags: Option<Given>,
    tag_keys: Option<Vec<String>>,
    queue_name_prefix: Option<String>,
    max_results: Option<i64>,
    next_token: Option<String>,
}

/// `CreateQueue`. It also succeeds if the queue exists, and has the given attributes.
pub(crate) async fn create(request: &Request) -> Result<Value> {
    let Parameters { queue_name: name, attributes: given, tags, .. } = request.parse()?;
    let name = name.ok_or_else(|| missing("QueueName"))?;
    let given = given.unwrap_or_default();
    let tags = tags.unwrap_or_default();

    check_queue_name(&name, &given)?;
    let fifo = name.ends_with(FIFO_SUFFIX).then(Fifo::default);
    let mut attributes = Attributes { fifo, ..Attributes::default() };
    attributes::apply(&mut attributes, &given)?;
    check_tags(&tags)?;

    let queue = sqs::create(request, &name, attributes, tags).await?;
    check_same_attributes(request, &queue, &given)?;
    Ok(json!({"QueueUrl": request.url(&name)}))
}

/// `GetQueueUrl`.
pub(crate) async fn get_url(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let name = parameters.queue_name.ok_or_else(|| missing("QueueName"))?;

    let queue = sqs::find_current(request, &name).await?;
    Ok(json!({"QueueUrl": request.url(queue.name())}))
}

/// `DeleteQueue`.
pub(crate) async fn delete(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;

    sqs::delete(request, queue_name(&parameters.queue_url)?).await?;
    Ok(json!({}))
}

/// `PurgeQueue`.
pub(crate) async fn purge(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let queue = find_queue(request, &parameters).await?;

    sqs::purge(request, &queue).await?;
    Ok(json!({}))
}

/// `ListQueues`.
pub(crate) async fn list(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let names = sqs::list(request, None).await?;

    let response = list_page(request, "QueueUrls", &parameters, names)?;
    Ok(if response["QueueUrls"] == json!([]) { json!({}) } else { response })
}

/// `ListDeadLetterSourceQueues`.
pub(crate) async fn list_sources(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let queue = find_queue(request, &parameters).await?;
    let names = sqs::list(request, Some(queue.name())).await?;

    // In this response, AWS begins the field's name in lower case.
    list_page(request, "queueUrls", &parameters, names)
}

/// `GetQueueAttributes`.
pub(crate) async fn get_attributes(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let queue = find_queue(request, &parameters).await?;
    let wanted = parameters.attribute_names.unwrap_or_default();
    let mut described = attributes::describe(request, &queue, &queue.attributes);

    for name in wanted.iter().map(String::as_str) {
        let is_known = name == "All"
            || described.contains_key(name)
            || COUNTS.contains(&name)
            || OPTIONAL.contains(&name);
        if !is_known {
            return Err(attributes::unknown(name).into());
        }
    }

    let is_wanted = |name: &str| wanted.iter().any(|wanted| wanted == "All" || wanted == name);
    if COUNTS.into_iter().any(is_wanted) {
        let counts = sqs::count(request, &queue).await?;
        for (name, count) in COUNTS.into_iter().zip([counts.ready, counts.in_flight, counts.delayed]) {
            described.insert(name, count.to_string());
        }
    }

    described.retain(|name, _| is_wanted(name));
    Ok(if described.is_empty() { json!({}) } else { json!({"Attributes": described}) })
}

/// `SetQueueAttributes`.
pub(crate) async fn set_attributes(request: &Request) -> Result<Value> {
    let Parameters { queue_url, attributes: given, .. } = request.parse()?;
    let given = given.ok_or_else(|| missing("Attributes"))?;
    let names: Vec<_> = given.keys().map(String::as_str).collect();

    let apply_given = |definition: &mut Definition| {
        attributes::apply(&mut definition.attributes, &given).map_err(Error::from)
    };
    sqs::alter(request, queue_name(&queue_url)?, &names, apply_given).await?;
    Ok(json!({}))
}

/// `ListQueueTags`.
pub(crate) async fn list_tags(request: &Request) -> Result<Value> {
    let parameters: Parameters = request.parse()?;
    let queue = find_queue(request, &parameters).await?;

    let tags = queue.definition.tags;
    Ok(if tags.is_empty() { json!({}) } else { json!({"Tags": tags}) })
}

/// `TagQueue`.
pub(crate) async fn tag(request: &Request) -> Result<Value> {
    let Parameters { queue_url, tags, .. } = request.parse()?;
    let tags = tags.unwrap_or_default();

    let add_tags = |definition: &mut Definition| -> Result<()> {
        if tags.is_empty() {
            return Err(missing("Tags"));
        }
        definition.tags.extend(tags.clone());
        check_tags(&definition.tags).map_err(Error::from)
    };
    sqs::alter(request, queue_name(&queue_url)?, &[], add_tags).await?;
    Ok(json!({}))
}

/// `UntagQueue`.
pub(crate) async fn untag(request: &Request) -> Result<Value> {
    let Parameters { queue_url, tag_keys, .. } = request.parse()?;
    let keys = tag_keys.unwrap_or_default();

    let remove_tags = |definition: &mut Definition| -> Result<()> {
        if keys.is_empty() {
            return Err(missing("TagKeys"));
        }
        for key in &keys {
            definition.tags.remove(key);
        }
        Ok(())
    };
    sqs::alter(request, queue_name(&queue_url)?, &[], remove_tags).await?;
    Ok(json!({}))
}

async fn find_queue(request: &Request, parameters: &Parameters) -> Result<Queue> {
    let name = queue_name(&parameters.queue_url)?;
    Ok(sqs::find_current(request, name).await?)
}

/// Checks the name of a new queue. It must end with `.fifo` if, and only if, the attribute `FifoQueue` is true.
fn check_queue_name(name: &str, given: &Given) -> Result<()> {
    let is_fifo = given.get("FifoQueue").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let stem = if is_fifo { name.strip_suffix(FIFO_SUFFIX) } else { Some(name) };
    if name.len() <= MAX_NAME_BYTES && stem.is_some_and(is_valid_name) {
        return Ok(());
    }

    let reason = if is_fifo || name.ends_with(FIFO_SUFFIX) {
        "A FIFO queue needs the attribute FifoQueue, and a name of up to 80 alphanumeric characters, hyphens or \
         underscores that ends with .fifo"
    } else {
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
    };
    Err(Kind::InvalidParameterValue.because(reason))
}

/// Fails if `queue` existed already, and differs in one of the `given` attributes.
fn check_same_attributes(request: &Request, queue: &Queue, given: &Given) -> Result<()> {
    // Tools pass AWS's default retention period, so that value also matches a queue that has none.
    let mut declared = queue.definition.attributes.clone();
    declared.retention.get_or_insert(AWS_DEFAULT_RETENTION_SECONDS);

    let mut wanted = declared.clone();
    attributes::apply(&mut wanted, given)?;

    let wanted = attributes::describe(request, queue, &wanted);
    let declared = attributes::describe(request, queue, &declared);
    let in_effect = attributes::describe(request, queue, &queue.attributes);

    for name in given.keys().map(String::as_str) {
        // Accept the declared value as well as the one in effect, so that an override does not make `CreateQueue` fail.
        let value = wanted.get(name);
        if value != declared.get(name) && value != in_effect.get(name) {
            return Err(Kind::QueueNameExists.because(format!(
                "A queue already exists with the same name and a different value for attribute {name}"
            )));
        }
    }
    Ok(())
}

/// Builds a response whose `field` has the URLs of one page of the sorted `names`. The token of the next page is the last
/// name of this one.
fn list_page(
    request: &Request,
    field: &str,
    parameters: &Parameters,
    mut names: Vec<Arc<str>>,
) -> Result<Value> {
    let limit = check_range("MaxResults", parameters.max_results, 1, MAX_LISTED_QUEUES)?;
    let prefix = parameters.queue_name_prefix.as_deref().unwrap_or_default();
    let last_of_previous_page = parameters.next_token.as_deref().unwrap_or_default();

    names.retain(|name| name.starts_with(prefix) && **name > *last_of_previous_page);
    let page_size = names.len().min(limit.unwrap_or(MAX_LISTED_QUEUES) as usize);
    let page = &names[..page_size];

    let urls: Vec<_> = page.iter().map(|name| request.url(name)).collect();
    let mut response = json!({field: urls});

    let has_next_page = limit.is_some() && page_size < names.len();
    if has_next_page && let Some(last) = page.last() {
        response["NextToken"] = (**last).into();
    }
    Ok(response)
}
