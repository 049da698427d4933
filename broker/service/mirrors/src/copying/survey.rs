//! Finds out what a new mirror would copy, and what would not work.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode,
    messages::{describe_acls::DescribeAclsRequest, fetch::FetchRequest},
};
use replication::metadata::access::acl::Operation;

use crate::{
    copying::{
        acls, groups,
        requests::Survey,
        source::{Source, describe, explain},
        temporary, topics,
    },
    settings::Settings,
};

/// In an ACL filter, this matches every value.
const ANY: i8 = 1;

/// Whether Kafka's bit field of authorized operations lacks one. A source that does not report the field sets its sign bit.
pub(crate) fn denies(operations: i32, operation: Operation) -> bool {
    operations >= 0 && operations & (1 << operation as i32) == 0
}

pub(crate) async fn run(settings: Arc<Settings>) -> Result<Survey, String> {
    let source = Source::new(&settings, None);
    let connection = source.any_broker().await?;
    connection.common_version::<FetchRequest>(11..=13).map_err(describe)?;

    let cluster = source.metadata(None, true).await?;
    let mut topics = topics::describe(&source, &cluster, &|name| settings.topics.contains(name)).await?;
    let names: Vec<_> = topics.iter().map(|topic| topic.name.as_str()).collect();
    let temporary = temporary::among(&source, &names).await?;
    topics.retain(|topic| !temporary.contains(&topic.name));
    for topic in
        topics.iter_mut().filter(|topic| denies(cluster.topics[&*topic.name].operations, Operation::Read))
    {
        topic.problem = Some(explain(ErrorCode::TopicAuthorizationFailed.number()));
    }

    let mut warnings = Vec::new();
    if groups::may_hide_groups(&source).await {
        warnings.push("the source's user lacks DESCRIBE on the cluster, so groups that it may not describe are left out without notice".to_owned());
    }
    let found = groups::read(&source, &cluster, &settings).await;
    warnings.extend(found.problem);
    let names: BTreeSet<_> = topics.iter().map(|topic| topic.name.as_str()).collect();
    let mut groups = found.all;
    groups.retain(|group| group.offsets.iter().any(|((topic, _), ..)| names.contains(&**topic)));
    groups.sort_by(|one, next| one.id.cmp(&next.id));
    for group in groups.iter().filter(|group| group.is_streams) {
        warnings.push(format!("group '{}' is a Streams group (KIP-1071): its offsets are copied, but it needs group.protocol=classic here", group.id));
    }

    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        pattern_type_filter: ANY,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    };
    // A source without an authorizer has no ACLs.
    let resources = connection.request(&request).await.map(|response| response.resources).unwrap_or_default();
    let principals: BTreeSet<_> =
        resources.iter().flat_map(|resource| &resource.acls).map(|acl| acl.principal.to_string()).collect();
    let acls =
        if settings.follows_acls { Some(acls::read(&source).await.map(|acls| acls.valid)) } else { None };

    Ok(Survey {
        acls,
        cluster_id: cluster.id,
        groups: groups.iter().map(|group| group.id.to_string()).collect(),
        topics,
        warnings,
        principals: principals.into_iter().collect(),
    })
}
