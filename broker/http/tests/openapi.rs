//! `openapi.json` describes the handlers and their types.

#[test]
fn the_openapi_document_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
    let generated = alluvium_http::generate_openapi().to_pretty_json().unwrap() + "\n";
    if std::env::var_os("ALLUVIUM_BLESS").is_some() {
        std::fs::write(path, &generated).unwrap();
    }

    let stored = std::fs::read_to_string(path).unwrap();
    let difference = stored.lines().zip(generated.lines()).enumerate().find(|(_, (old, new))| old != new);
    assert!(stored == generated, "{difference:?}: run ALLUVIUM_BLESS=1 cargo test-openapi");
}
