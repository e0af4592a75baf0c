//! A client that starts replication and then discards the socket's bytes without decrypting them.
//! Its rate is what the walsender can decode, encrypt and send, which limits every real client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use openssl::ssl::{SslConnector, SslMethod, SslVerifyMode};
use postgres_protocol::message::frontend;
use socket2::{Domain, Socket, Type};

use crate::backlog::{Backlog, PUBLICATION};
use crate::contenders::Transport;
use crate::figures::Figure;
use crate::processes::{self, Host};
use crate::support::eventually;

/// The walsender is fastest while the TCP window is closed (see `src/postgres/socket.rs`). A small
/// receive buffer and a pause whenever it is empty keep the window closed most of the time.
const RECEIVE_BUFFER_BYTES: usize = 32 << 10;
const PAUSE: Duration = Duration::from_millis(10);

pub fn drain(figure: &mut Figure, transport: Transport, backlog: &mut Backlog, slot: &str) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], backlog.server.port));
    socket.connect(&address.into()).unwrap();
    let mut tcp = &TcpStream::from(socket);
    if transport == Transport::Tls {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        tcp.write_all(&request).unwrap();
        tcp.read_exact(&mut [0]).unwrap();
        let mut connector = SslConnector::builder(SslMethod::tls_client()).unwrap();
        connector.set_verify(SslVerifyMode::NONE);
        let mut tls = connector.build().connect("localhost", tcp).unwrap();
        start_replication(&mut tls, backlog, slot);
    } else {
        start_replication(&mut tcp, backlog, slot);
    }
    let (began, host) = (Instant::now(), Host::now());
    let walsender = eventually("it has the slot", || backlog.walsender(slot));
    let has_sent_all = "SELECT sent_lsn >= $1 FROM pg_stat_replication WHERE pid = $2";
    let has_sent_all = backlog.client.prepare(has_sent_all).unwrap();
    tcp.set_nonblocking(true).unwrap();
    let mut buffer = vec![0; 1 << 20];
    loop {
        std::thread::sleep(PAUSE);
        let mut bytes = 0;
        while let Ok(read) = tcp.read(&mut buffer) {
            assert!(read > 0, "the server closed the connection");
            bytes += read;
        }
        // A query after every pause would take CPU time from the walsender.
        if bytes < RECEIVE_BUFFER_BYTES / 4 {
            let row = backlog
                .client
                .query_one(&has_sent_all, &[&backlog.end, &walsender]);
            if row.unwrap().get::<_, Option<bool>>(0) == Some(true) {
                break;
            }
        }
    }
    let events = figure.events as f64;
    figure.events_per_s = Some(events / (began.elapsed() - PAUSE).as_secs_f64());
    figure.stolen_share = Some(host.stolen_since());
    figure.walsender_cpu_us_per_event =
        processes::usage(walsender).map(|usage| usage.cpu_s * 1e6 / events);
}

fn start_replication(stream: &mut impl Write, backlog: &Backlog, slot: &str) {
    let parameters = [
        ("user", "postgres"),
        ("database", backlog.database()),
        ("replication", "database"),
    ];
    let mut out = BytesMut::new();
    frontend::startup_message(parameters, &mut out).unwrap();
    // The server trusts every client, so the command need not wait for a response.
    let options = format!("proto_version '1', publication_names '{PUBLICATION}'");
    let start = format!("START_REPLICATION SLOT {slot} LOGICAL 0/0 ({options})");
    frontend::query(&start, &mut out).unwrap();
    stream.write_all(&out).unwrap();
}
