//! gRPC's server reflection, with which tools such as `grpcurl` need no `.proto` file. The files import nothing.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, FileDescriptor};
use protox::file::File;

use crate::{
    call::User,
    inbox::Inbox,
    outbox::Outbox,
    status::{Code, Status},
    topics::has_next,
};

const FILES: [(&str, &str); 2] = [
    ("alluvium/v1.proto", include_str!("../proto/alluvium/v1.proto")),
    ("grpc/health/v1/health.proto", include_str!("../proto/grpc/health.proto")),
];

/// The fields 3 to 7 are alternatives. Those for extensions, of which there are none, are left out.
#[derive(Message)]
struct Request {
    #[prost(string, optional, tag = "3")]
    file_by_filename: Option<String>,
    #[prost(string, optional, tag = "4")]
    file_containing_symbol: Option<String>,
    #[prost(string, optional, tag = "6")]
    all_extension_numbers_of_type: Option<String>,
    #[prost(string, optional, tag = "7")]
    list_services: Option<String>,
}

#[derive(Message)]
struct Response {
    #[prost(bytes = "bytes", tag = "2")]
    original_request: bytes::Bytes,
    #[prost(message, optional, tag = "4")]
    files: Option<List>,
    #[prost(message, optional, tag = "5")]
    extension_numbers: Option<Named>,
    #[prost(message, optional, tag = "6")]
    services: Option<List>,
    #[prost(message, optional, tag = "7")]
    error: Option<Error>,
}

/// Encoded messages.
#[derive(Message)]
struct List {
    #[prost(bytes, repeated, tag = "1")]
    items: Vec<Vec<u8>>,
}

#[derive(Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Error {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

pub(crate) fn pool() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        let mut pool = DescriptorPool::new();
        for (name, text) in FILES {
            let file = File::from_source(name, text).expect("the file is valid");
            pool.add_file_descriptor_proto(file.file_descriptor_proto().clone()).expect("the file is valid");
        }
        pool
    });
    &POOL
}

/// The file with the service, message or enum that is or contains `symbol`.
fn file_of(symbol: &str) -> Option<FileDescriptor> {
    let find = |name: &str| {
        let service = pool().get_service_by_name(name).map(|it| it.parent_file());
        service
            .or(pool().get_message_by_name(name).map(|it| it.parent_file()))
            .or(pool().get_enum_by_name(name).map(|it| it.parent_file()))
    };
    find(symbol).or_else(|| find(symbol.rsplit_once('.')?.0))
}

fn respond(request: Request) -> Response {
    let file = request
        .file_by_filename
        .and_then(|it| pool().get_file_by_name(&it))
        .or(request.file_containing_symbol.as_deref().and_then(file_of));
    let services =
        || pool().services().map(|it| Named { name: it.full_name().to_owned() }.encode_to_vec()).collect();
    let mut response = Response::default();
    match (file, request.all_extension_numbers_of_type, request.list_services) {
        (Some(file), ..) => response.files = Some(List { items: vec![file.encode_to_vec()] }),
        (_, Some(name), _) if file_of(&name).is_some() => response.extension_numbers = Some(Named { name }),
        (.., Some(_)) => response.services = Some(List { items: services() }),
        _ => {
            response.error = Some(Error {
                code: Code::NotFound as i32,
                message: "there is no such file or symbol".to_owned(),
            })
        }
    }
    response
}

pub(crate) async fn serve(user: &User, inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let mut inbox = inbox.limited_to(4096);
    while has_next(user, &mut inbox).await? {
        let (request, original_request, _) = inbox.first().await?;
        outbox.send(Response { original_request, ..respond(request) }).await?;
    }
    Ok(())
}
