# 8080 / hello from Rust
FROM debian:test AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make
# Debian 12 has a newer one for browsers. The other cannot read the index of crates.io by HTTP.
RUN apt-get install -y --no-install-recommends cargo-web || apt-get install -y --no-install-recommends cargo
WORKDIR /src
COPY <<END Cargo.toml
[package]
name = "server"
version = "0.1.0"
edition = "2021"
[dependencies]
itoa = "=1.0.11"
END
COPY <<"END" src/main.rs
use std::io::{Read, Write};
fn main() {
    for client in std::net::TcpListener::bind("0.0.0.0:8080").unwrap().incoming() {
        let mut client = client.unwrap();
        let _ = client.read(&mut [0; 4096]);
        let status = itoa::Buffer::new().format(200).to_owned();
        let _ = write!(client, "HTTP/1.0 {status} OK\r\n\r\nhello from Rust\n");
    }
}
END
RUN --mount=type=cache,target=/root/.cargo/registry cargo build --release
FROM debian:test
COPY --from=build /src/target/release/server /usr/local/bin/
CMD ["server"]
