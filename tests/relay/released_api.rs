//! Compile-time checks of what `.ci/compatibility` cannot see: the parameter and return types of the embedding API.
//! Only add to this file.

use std::net::SocketAddr;
use std::path::Path;

use aep_relay::{Server, ServerAddress, ServerBuilder, ServerError, ServerErrorKind};

const _: fn() -> ServerBuilder = Server::builder;
const _: fn(&Server) -> &ServerAddress = Server::address;
const _: fn(&Server) -> Option<&ServerAddress> = Server::admin_address;
const _: fn(Server) -> Result<(), ServerError> = Server::shutdown;
const _: fn(ServerBuilder) -> Result<Server, ServerError> = ServerBuilder::start;
const _: fn(&ServerAddress) -> Option<SocketAddr> = ServerAddress::socket_addr;
const _: fn(&ServerAddress) -> Option<&Path> = ServerAddress::path;
const _: fn(&ServerError) -> ServerErrorKind = ServerError::kind;

#[expect(dead_code, reason = "it only has to compile")]
fn setters_take_any_string<Key: Into<String>, Text: Into<String>>() {
    let _: fn(ServerBuilder, Key, Text) -> ServerBuilder = ServerBuilder::set;
    let _: fn(ServerBuilder, Text) -> ServerBuilder = ServerBuilder::token;
    let _: fn(ServerBuilder, Text) -> ServerBuilder = ServerBuilder::admin_token;
    let _: fn(ServerBuilder, Text) -> ServerBuilder = ServerBuilder::database_url;
    let _: fn(ServerBuilder, Text) -> ServerBuilder = ServerBuilder::session_database_url;
}
