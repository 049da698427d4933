//! gRPC's server reflection, with which tools such as `grpcurl` need no `.proto` file.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, FileDescriptor};
use protox::file::File;

use crate::{
    inbox::{Decoded, Inbox},
    outbox::Outbox,
    status::{Code, Status},
    user::{User, wait_for_message},
};

/// The names and texts of the files. They import nothing, so a response never needs more than one.
const FILES: [(&str, &str); 2] = [
    ("alluvium/v1.proto", include_str!("../proto/alluvium/v1.proto")),
    ("grpc/health/v1/health.proto", include_str!("../proto/grpc/health.proto")),
];
const MAX_REQUEST_BYTES: usize = 4096;

/// `ServerReflectionRequest`, whose fields 3 to 7 are alternatives. Field 5 asks for an extension, and is left out
/// because the files have none.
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

/// `ServerReflectionResponse`, whose fields 4 to 7 are alternatives.
#[derive(Message)]
struct Response {
    #[prost(bytes = "bytes", tag = "2")]
    original_request: Bytes,
    #[prost(message, optional, tag = "4")]
    files: Option<EncodedList>,
    #[prost(message, optional, tag = "5")]
    extension_numbers: Option<Named>,
    #[prost(message, optional, tag = "6")]
    services: Option<EncodedList>,
    #[prost(message, optional, tag = "7")]
    error: Option<ErrorResponse>,
}

/// Any message whose only field is a list of messages, which are encoded already.
#[derive(Message)]
struct EncodedList {
    #[prost(bytes, repeated, tag = "1")]
    items: Vec<Vec<u8>>,
}

/// Any message whose first field is a name, and whose other fields are empty.
#[derive(Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct ErrorResponse {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

/// `ServerReflectionInfo`: answers each request of the stream.
pub(crate) async fn serve(user: &User, inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let mut inbox = inbox.limited_to(MAX_REQUEST_BYTES);

    while wait_for_message(user, &mut inbox).await? {
        let Decoded { message: request, encoded, .. } = inbox.next_message::<Request>().await?;
        outbox.send(Response { original_request: encoded, ..answer(request) }).await?;
    }
    Ok(())
}

/// The descriptors of `FILES`, which are parsed on first use.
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

fn answer(request: Request) -> Response {
    let mut response = Response::default();

    if let Some(file) = requested_file(&request) {
        response.files = Some(EncodedList { items: vec![file.encode_to_vec()] });
    } else if let Some(name) = request.all_extension_numbers_of_type
        && file_containing(&name).is_some()
    {
        response.extension_numbers = Some(Named { name });
    } else if request.list_services.is_some() {
        response.services = Some(list_services());
    } else {
        let message = "there is no such file or symbol".to_owned();
        response.error = Some(ErrorResponse { code: Code::NotFound as i32, message });
    }
    response
}

fn requested_file(request: &Request) -> Option<FileDescriptor> {
    let by_name = request.file_by_filename.as_deref().and_then(|name| pool().get_file_by_name(name));
    by_name.or_else(|| file_containing(request.file_containing_symbol.as_deref()?))
}

/// The file that defines `symbol`: a service, message or enum, or a member of one.
fn file_containing(symbol: &str) -> Option<FileDescriptor> {
    file_defining(symbol).or_else(|| {
        let (parent, _member) = symbol.rsplit_once('.')?;
        file_defining(parent)
    })
}

fn file_defining(name: &str) -> Option<FileDescriptor> {
    if let Some(service) = pool().get_service_by_name(name) {
        return Some(service.parent_file());
    }
    if let Some(message) = pool().get_message_by_name(name) {
        return Some(message.parent_file());
    }
    pool().get_enum_by_name(name).map(|enumeration| enumeration.parent_file())
}

fn list_services() -> EncodedList {
    let mut items = Vec::new();
    for service in pool().services() {
        items.push(Named { name: service.full_name().to_owned() }.encode_to_vec());
    }
    EncodedList { items }
}
