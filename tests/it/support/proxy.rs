//! A TCP proxy that forwards to one server and injects faults on request.
//!
//! Each connection has one thread per direction. A fault can be triggered by specific bytes on the
//! connection ([`Proxy::inject_on`]), so tests do not depend on timing.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToServer,
    ToClient,
}
use Direction::{ToClient, ToServer};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Stops forwarding in this direction, but keeps the connection open.
    Hold(Direction),
    /// Closes both sides after this many more bytes in this direction.
    Cut(Direction, u64),
    /// Flips the given bits in the byte that follows this many more bytes.
    Corrupt(Direction, u64, u8),
}

/// A fault to inject when a byte pattern is seen.
struct Trigger {
    way: Direction,
    pattern: Vec<u8>,
    fault: Fault,
}

#[derive(Default)]
struct Connection {
    /// The first bytes that the client sent, by which tests identify the connection.
    opening: Vec<u8>,
    held: [bool; 2],
    cut: [Option<u64>; 2],
    corrupt: [Option<u64>; 2],
    flipped_bits: u8,
    closed: bool,
    sockets: Vec<TcpStream>,
}

#[derive(Default)]
struct State {
    upstream: u16,
    /// New connections are accepted but get no response.
    unanswered: bool,
    /// The server side stays open when the client disconnects.
    keeps_upstream: bool,
    /// Selects the connections to close, by their first bytes.
    rejects: Option<fn(&[u8]) -> bool>,
    delay: Duration,
    bytes_per_s: Option<u64>,
    connections: Vec<Connection>,
    triggers: Vec<Trigger>,
    /// The number of faults injected so far.
    injected: usize,
    client_bytes: u64,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

pub struct Proxy {
    pub port: u16,
    shared: Arc<Shared>,
}

impl Proxy {
    /// Starts the proxy, which runs until the process exits.
    pub fn start(upstream: u16) -> Self {
        Self::start_on(super::servers::free_port(), upstream)
    }

    pub fn start_on(port: u16, upstream: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let shared = Arc::new(Shared::default());
        shared.lock().upstream = upstream;
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                let serving = Arc::clone(&serving);
                std::thread::spawn(move || serve(&serving, near));
            }
        });
        Proxy { port, shared }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.lock());
        self.shared.changed.notify_all();
    }

    /// Returns the number of bytes that all clients have sent.
    pub fn client_bytes(&self) -> u64 {
        self.shared.lock().client_bytes
    }

    /// Forwards new connections to a different server.
    pub fn repoint(&self, upstream: u16) {
        self.change(|state| state.upstream = upstream);
    }

    /// Delays every chunk by `delay`.
    pub fn delay(&self, delay: Duration) {
        self.change(|state| state.delay = delay);
    }

    /// Limits the throughput of each direction of each connection.
    pub fn throttle(&self, bytes_per_s: Option<u64>) {
        self.change(|state| state.bytes_per_s = bytes_per_s);
    }

    /// Injects a fault into the open connections whose first bytes contain `opening`. Waits until
    /// there is one, because the client might be reconnecting after the previous fault.
    pub fn inject_fault(&self, opening: &str, fault: Fault) {
        super::eventually("a matching connection is open", || {
            let mut matched = false;
            self.change(|state| {
                let living = state.connections.iter_mut().filter(|c| !c.closed);
                for connection in living.filter(|c| contains_bytes(&c.opening, opening.as_bytes()))
                {
                    connection.inject_fault(fault);
                    matched = true;
                }
            });
            matched.then_some(())
        });
    }

    /// Injects a fault once, when the text `said` next appears on a connection and before it is
    /// forwarded. A cut or corruption in the same direction counts bytes from the start of that
    /// text.
    pub fn inject_on(&self, way: Direction, said: &str, fault: Fault) {
        let said = said.as_bytes().to_vec();
        self.change(|state| {
            state.triggers.push(Trigger {
                way,
                pattern: said,
                fault,
            })
        });
    }

    /// Stops forwarding on all connections, and does not respond to new ones.
    pub fn black_hole(&self) {
        self.change(|state| {
            state.unanswered = true;
            state
                .connections
                .iter_mut()
                .for_each(|connection| connection.held = [true; 2]);
        });
    }

    /// Closes each connection, new or open, whose first bytes `rejects` selects.
    pub fn reject(&self, rejects: fn(&[u8]) -> bool) {
        self.change(|state| state.rejects = Some(rejects));
    }

    /// Keeps the server side open when a client disconnects, as if the client's machine had lost
    /// power.
    pub fn keep_upstream(&self) {
        self.change(|state| state.keeps_upstream = true);
    }

    /// Closes all connections and discards any held data.
    pub fn cut_all(&self) {
        self.change(|state| state.connections.iter_mut().for_each(Connection::end));
    }

    /// Removes all faults and forwards any held data.
    pub fn heal(&self) {
        self.change(|state| {
            state.triggers.clear();
            state.rejects = None;
            (state.unanswered, state.keeps_upstream) = (false, false);
            (state.delay, state.bytes_per_s) = (Duration::ZERO, None);
            for connection in &mut state.connections {
                (connection.held, connection.cut, connection.corrupt) = Default::default();
            }
        });
    }

    /// Waits until `count` faults have taken effect by holding, cutting or corrupting data.
    pub fn wait_for_faults(&self, count: usize) {
        super::eventually("the proxy has injected the fault", || {
            (self.shared.lock().injected >= count).then_some(())
        });
    }
}

impl Connection {
    fn inject_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Hold(way) => self.held[way as usize] = true,
            Fault::Cut(way, after) => self.cut[way as usize] = Some(after),
            Fault::Corrupt(way, after, bits) => {
                (self.corrupt[way as usize], self.flipped_bits) = (Some(after), bits);
            }
        }
    }

    fn end(&mut self) {
        self.closed = true;
        for end in self.sockets.drain(..) {
            let _ = end.shutdown(Shutdown::Both);
        }
    }
}

fn contains_bytes(text: &[u8], part: &[u8]) -> bool {
    part.is_empty() || text.windows(part.len()).any(|window| window == part)
}

/// Serves one connection until either side disconnects.
fn serve(shared: &Arc<Shared>, near: TcpStream) {
    let mut state = shared.lock();
    let number = state.connections.len();
    state.connections.push(Connection {
        sockets: vec![near.try_clone().unwrap()],
        ..Connection::default()
    });
    while state.unanswered && !state.connections[number].closed {
        state = shared.changed.wait(state).unwrap();
    }
    let upstream = state.upstream;
    drop(state);
    let Ok(far) = TcpStream::connect(("127.0.0.1", upstream)) else {
        return shared.lock().connections[number].end();
    };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    shared.lock().connections[number]
        .sockets
        .push(far.try_clone().unwrap());
    let there = (near.try_clone().unwrap(), far.try_clone().unwrap());
    let back = (far, near);
    let answering = Arc::clone(shared);
    let answers = std::thread::spawn(move || pump(&answering, number, ToClient, back.0, back.1));
    pump(shared, number, ToServer, there.0, there.1);
    let _ = answers.join();
}

fn pump(shared: &Shared, number: usize, way: Direction, mut from: TcpStream, mut to: TcpStream) {
    let mut chunk = [0; 16 << 10];
    loop {
        let read = match from.read(&mut chunk) {
            Ok(read) if read > 0 => read,
            _ => break,
        };
        let Some(passed) = apply_faults(shared, number, way, &mut chunk[..read]) else {
            break;
        };
        if to.write_all(&chunk[..passed]).is_err() || passed < read {
            break;
        }
    }
    let mut state = shared.lock();
    while state.keeps_upstream && !state.connections[number].closed {
        state = shared.changed.wait(state).unwrap();
    }
    state.connections[number].end();
    drop(state);
    shared.changed.notify_all();
}

/// Applies the active faults to a chunk, and returns how many bytes to forward, or `None` if the
/// connection is closed.
fn apply_faults(shared: &Shared, number: usize, way: Direction, chunk: &mut [u8]) -> Option<usize> {
    let mut state = shared.lock();
    state.fire_triggers(number, way, chunk);
    if way == ToServer {
        state.client_bytes += chunk.len() as u64;
    }
    let rejects = state.rejects;
    let connection = &mut state.connections[number];
    if way == ToServer && connection.opening.len() < 1024 {
        connection.opening.extend_from_slice(chunk);
    }
    if rejects.is_some_and(|rejects| rejects(&connection.opening)) {
        return None;
    }
    if connection.held[way as usize] {
        state.injected += 1;
    }
    while state.connections[number].held[way as usize] && !state.connections[number].closed {
        state = shared.changed.wait(state).unwrap();
    }
    let pause = state.delay
        + state.bytes_per_s.map_or(Duration::ZERO, |rate| {
            Duration::from_secs_f64(chunk.len() as f64 / rate as f64)
        });
    if !pause.is_zero() {
        // Changing the faults ends the pause early.
        state = shared.changed.wait_timeout(state, pause).unwrap().0;
    }
    let State {
        connections,
        injected: happened,
        ..
    } = &mut *state;
    let connection = &mut connections[number];
    if connection.closed {
        return None;
    }
    if let Some(after) = due(&mut connection.corrupt[way as usize], chunk.len()) {
        chunk[after] ^= connection.flipped_bits;
        *happened += 1;
    }
    let cut = due(&mut connection.cut[way as usize], chunk.len());
    *happened += usize::from(cut.is_some());
    Some(cut.unwrap_or(chunk.len()))
}

/// Returns the fault's offset if it falls in this chunk. Otherwise subtracts the chunk's length
/// from the remaining distance.
fn due(fault: &mut Option<u64>, chunk: usize) -> Option<usize> {
    let after = fault.take()?;
    let here = usize::try_from(after).ok().filter(|after| *after < chunk);
    if here.is_none() {
        *fault = Some(after - chunk as u64);
    }
    here
}

impl State {
    /// Fires the triggers that match a chunk. This runs before forwarding, so that the fault also
    /// applies to the chunk and its response.
    fn fire_triggers(&mut self, number: usize, way: Direction, chunk: &[u8]) {
        let connection = &mut self.connections[number];
        self.triggers.retain(|trigger| {
            let at = chunk
                .windows(trigger.pattern.len())
                .position(|window| window == trigger.pattern);
            let Some(at) = at.filter(|_| trigger.way == way) else {
                return true;
            };
            connection.inject_fault(match trigger.fault {
                Fault::Cut(w, after) if w == way => Fault::Cut(w, at as u64 + after),
                Fault::Corrupt(w, after, bits) if w == way => {
                    Fault::Corrupt(w, at as u64 + after, bits)
                }
                fault => fault,
            });
            false
        });
    }
}
