//! The actions on queues, their attributes and their tags.

use std::sync::Arc;

use alluvium_service::operations::sqs::{self, Attributes, Fifo, Queue};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    attributes::{self, COUNTS, Given, OPTIONAL, check_tags},
    batch::is_name,
    error::{Error, Kind, Result, missing, within},
    request::{Request, queue_name},
};

const AWS_RETENTION: u32 = 4 * 24 * 60 * 60;

const MAX_LISTED: u32 = 1000;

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

pub(crate) async fn create(request: &Request) -> Result<Value> {
    let Parameters { queue_name, attributes: given, tags, .. } = request.parse()?;
    let (name, given, tags) = (
        queue_name.ok_or_else(|| missing("QueueName"))?,
        given.unwrap_or_default(),
        tags.unwrap_or_default(),
    );
    let is_fifo = given.get("FifoQueue").is_some_and(|it| it.eq_ignore_ascii_case("true"));
    let mut attributes =
        Attributes { fifo: name.ends_with(".fifo").then(Fifo::default), ..Attributes::default() };
    let stem = if is_fifo { name.strip_suffix(".fifo") } else { Some(&*name) };
    if name.len() > 80 || !stem.is_some_and(is_name) {
        let reason = if is_fifo || attributes.fifo.is_some() {
            "A FIFO queue needs the attribute FifoQueue, and a name of up to 80 alphanumeric characters, hyphens or underscores that ends with .fifo"
        } else {
            "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
        };
        return Err(Kind::InvalidParameterValue.because(reason));
    }
    attributes::apply(&mut attributes, &given).and_then(|()| check_tags(&tags))?;
    let queue = sqs::create(request, &name, attributes, tags).await?;
    // AWS's default, which tools pass, is no difference.
    let existing = &queue.definition.attributes;
    let declared = Attributes { retention: existing.retention.or(Some(AWS_RETENTION)), ..existing.clone() };
    let mut wanted = declared.clone();
    attributes::apply(&mut wanted, &given)?;
    let [wanted, declared, in_effect] =
        [&wanted, &declared, &queue.attributes].map(|it| attributes::describe(request, &queue, it));
    // An operator's settings do not break the declaration.
    match given.keys().find(|it| ![declared.get(&***it), in_effect.get(&***it)].contains(&wanted.get(&***it)))
    {
        Some(name) => Err(Kind::QueueNameExists.because(format!(
            "A queue already exists with the same name and a different value for attribute {name}"
        ))),
        None => Ok(json!({"QueueUrl": request.url(&name)})),
    }
}

async fn find(request: &Request) -> Result<(Queue, Parameters)> {
    let parameters: Parameters = request.parse()?;
    Ok((sqs::find_current(request, queue_name(&parameters.queue_url)?).await?, parameters))
}

pub(crate) async fn get_url(request: &Request) -> Result<Value> {
    let name = request.parse::<Parameters>()?.queue_name.ok_or_else(|| missing("QueueName"))?;
    Ok(json!({"QueueUrl": request.url(sqs::find_current(request, &name).await?.name())}))
}

pub(crate) async fn delete(request: &Request) -> Result<Value> {
    sqs::delete(request, queue_name(&request.parse::<Parameters>()?.queue_url)?).await?;
    Ok(json!({}))
}

pub(crate) async fn purge(request: &Request) -> Result<Value> {
    sqs::purge(request, &find(request).await?.0).await?;
    Ok(json!({}))
}

/// The token of the next page is the last name of this one.
fn page(request: &Request, field: &str, parameters: &Parameters, mut names: Vec<Arc<str>>) -> Result<Value> {
    let limit = within("MaxResults", parameters.max_results, 1, MAX_LISTED)?;
    let (prefix, after) = (
        parameters.queue_name_prefix.as_deref().unwrap_or_default(),
        parameters.next_token.as_deref().unwrap_or_default(),
    );
    names.retain(|name| name.starts_with(prefix) && **name > *after);
    let listed = &names[..names.len().min(limit.unwrap_or(MAX_LISTED) as usize)];
    let urls: Vec<_> = listed.iter().map(|name| request.url(name)).collect();
    let mut response = json!({field: urls});
    let has_next_page = limit.is_some() && listed.len() < names.len();
    if has_next_page && let Some(last) = listed.last() {
        response["NextToken"] = (**last).into();
    }
    Ok(response)
}

pub(crate) async fn list(request: &Request) -> Result<Value> {
    let response = page(request, "QueueUrls", &request.parse()?, sqs::list(request, None).await?)?;
    Ok(if response["QueueUrls"] == json!([]) { json!({}) } else { response })
}

pub(crate) async fn list_sources(request: &Request) -> Result<Value> {
    let (queue, parameters) = find(request).await?;
    page(request, "queueUrls", &parameters, sqs::list(request, Some(queue.name())).await?)
}

pub(crate) async fn get_attributes(request: &Request) -> Result<Value> {
    let (queue, parameters) = find(request).await?;
    let names = parameters.attribute_names.unwrap_or_default();
    let mut all = attributes::describe(request, &queue, &queue.attributes);
    let is_known = |name: &str| {
        name == "All" || all.contains_key(name) || COUNTS.contains(&name) || OPTIONAL.contains(&name)
    };
    if let Some(name) = names.iter().find(|it| !is_known(it)) {
        return Err(attributes::unknown(name).into());
    }
    let is_wanted = |name: &str| names.iter().any(|it| it == "All" || it == name);
    if COUNTS.into_iter().any(is_wanted) {
        let counts = sqs::count(request, &queue).await?;
        all.extend(
            COUNTS.into_iter().zip([counts.ready, counts.in_flight, counts.delayed].map(|it| it.to_string())),
        );
    }
    all.retain(|name, _| is_wanted(name));
    Ok(if all.is_empty() { json!({}) } else { json!({"Attributes": all}) })
}

pub(crate) async fn set_attributes(request: &Request) -> Result<Value> {
    let Parameters { queue_url, attributes: given, .. } = request.parse()?;
    let given = given.ok_or_else(|| missing("Attributes"))?;
    let names: Vec<_> = given.keys().map(String::as_str).collect();
    sqs::alter(request, queue_name(&queue_url)?, &names, |it| {
        attributes::apply(&mut it.attributes, &given).map_err(Error::from)
    })
    .await?;
    Ok(json!({}))
}

pub(crate) async fn list_tags(request: &Request) -> Result<Value> {
    let tags = find(request).await?.0.definition.tags;
    Ok(if tags.is_empty() { json!({}) } else { json!({"Tags": tags}) })
}

pub(crate) async fn tag(request: &Request) -> Result<Value> {
    let Parameters { queue_url, tags, .. } = request.parse()?;
    let add = |definition: &mut sqs::Definition| {
        definition.tags.extend(tags.clone().filter(|it| !it.is_empty()).ok_or_else(|| missing("Tags"))?);
        check_tags(&definition.tags).map_err(Error::from)
    };
    sqs::alter(request, queue_name(&queue_url)?, &[], add).await.map(|()| json!({}))
}

pub(crate) async fn untag(request: &Request) -> Result<Value> {
    let Parameters { queue_url, tag_keys, .. } = request.parse()?;
    let remove = |definition: &mut sqs::Definition| -> Result<()> {
        let keys = tag_keys.as_ref().filter(|it| !it.is_empty()).ok_or_else(|| missing("TagKeys"))?;
        for key in keys {
            definition.tags.remove(key);
        }
        Ok(())
    };
    sqs::alter(request, queue_name(&queue_url)?, &[], remove).await.map(|()| json!({}))
}
