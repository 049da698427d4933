use alluvium::server::Embedded;

#[test]
fn a_client_connects() -> Result<(), Box<dyn std::error::Error>> {
    let broker = Embedded::start(&[("num.partitions", "3")])?;
    std::net::TcpStream::connect(&broker.addresses.bootstrap)?;
    Ok(())
}
