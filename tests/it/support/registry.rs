//! Schema registries: the shared Apicurio, and a stand-in for outages, authentication and whatever
//! else Apicurio cannot show. The stand-in is written from Confluent's Schema Registry API reference.
//! It keeps its schemas in memory, and checks neither their syntax nor their compatibility.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use openssl::pkey::PKey;
use openssl::ssl::{SslAcceptor, SslMethod, SslVerifyMode};
use openssl::x509::X509;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

/// A way in which the registry answers every request wrongly.
#[derive(Debug, Clone, Copy)]
pub enum RegistryFault {
    /// Sends the start of a response, and then nothing until the client disconnects.
    Stall,
    /// Sends a body of 32 MiB.
    Oversized,
    /// Sends this status with an HTML page, as a proxy does.
    Status(u16),
}

#[derive(Default)]
struct RegistryState {
    /// The `schema`, `schemaType` and `references` of each schema, by context. Its id is its index plus one.
    schemas: BTreeMap<String, Vec<Value>>,
    /// The schema id of each version of each subject.
    subjects: BTreeMap<String, Vec<u32>>,
    /// The soft-deleted versions.
    deleted: BTreeSet<(String, usize)>,
    /// The headers that requests must have, by their names in lower case.
    headers: BTreeMap<String, String>,
    base_path: String,
    fault: Option<RegistryFault>,
    requests: usize,
    is_down: bool,
    is_dropped: bool,
}

/// A running registry on 127.0.0.1. A stand-in stops when it is dropped.
pub struct Registry {
    address: SocketAddr,
    scheme: &'static str,
    /// The stand-in's state, or `None` for Apicurio.
    state: Option<Arc<Mutex<RegistryState>>>,
}

/// The path of Apicurio's implementation of Confluent's API.
const APICURIO_PATH: &str = "/apis/ccompat/v7";

/// Serializes registrations, because concurrent ones fail in Apicurio's in-memory database.
static REGISTERING: Mutex<()> = Mutex::new(());

impl Registry {
    /// Returns the shared Apicurio, in which each test needs subjects of its own.
    pub fn apicurio() -> Self {
        Registry {
            address: super::servers::shared_apicurio(),
            scheme: "http",
            state: None,
        }
    }

    /// Starts a stand-in.
    pub fn start() -> Self {
        Self::listen(None)
    }

    /// Starts a stand-in that serves HTTPS. With `client_ca`, it requires a client certificate.
    /// All arguments are PEM text.
    pub fn start_tls(certificate: &str, key: &str, client_ca: Option<&str>) -> Self {
        let parse = |pem: &str| X509::from_pem(pem.as_bytes()).unwrap();
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server()).unwrap();
        tls.set_certificate(&parse(certificate)).unwrap();
        let key = PKey::private_key_from_pem(key.as_bytes()).unwrap();
        tls.set_private_key(&key).unwrap();
        if let Some(ca) = client_ca {
            tls.cert_store_mut().add_cert(parse(ca)).unwrap();
            tls.set_verify(SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT);
        }
        Self::listen(Some(tls.build()))
    }

    fn listen(tls: Option<SslAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Arc::<Mutex<RegistryState>>::default();
        let registry = Registry {
            address: listener.local_addr().unwrap(),
            scheme: if tls.is_some() { "https" } else { "http" },
            state: Some(Arc::clone(&state)),
        };
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                if state.lock().unwrap().is_dropped {
                    return;
                }
                let (state, tls) = (Arc::clone(&state), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => serve(tls.accept(socket).ok()?, &state).ok(),
                    None => serve(socket, &state).ok(),
                });
            }
        });
        registry
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        let state = self.state.as_ref().expect("this needs the stand-in");
        state.lock().unwrap()
    }

    pub fn url(&self) -> String {
        let base_path = match self.state {
            Some(_) => &self.state().base_path.clone(),
            None => APICURIO_PATH,
        };
        format!("{}://{}{base_path}", self.scheme, self.address)
    }

    /// Returns the section of the configuration file for this registry.
    pub fn config(&self) -> String {
        format!("[schema_registry]\nurl = '{}'\n", self.url())
    }

    /// Registers an Avro schema as the next version of `subject`, and returns its id.
    pub fn register(&self, subject: &str, schema: &str) -> u32 {
        self.register_with(subject, schema, "AVRO", &[])
    }

    /// Registers a schema of any type. Each reference is a name, a subject and a version.
    pub fn register_with(
        &self,
        subject: &str,
        schema: &str,
        schema_type: &str,
        references: &[(&str, &str, u32)],
    ) -> u32 {
        let references = references.iter().map(
            |(name, subject, version)| json!({ "name": name, "subject": subject, "version": version }),
        );
        let references = Vec::from_iter(references);
        let body = json!({ "schema": schema, "schemaType": schema_type, "references": references });
        if self.state.is_some() {
            return self.state().register(subject, &body);
        }
        let (subject, body) = (
            utf8_percent_encode(subject, NON_ALPHANUMERIC),
            body.to_string(),
        );
        let request = format!(
            "POST {APICURIO_PATH}/subjects/{subject}/versions HTTP/1.0\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );
        let _turn = REGISTERING.lock();
        let mut socket = TcpStream::connect(self.address).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(180)))
            .unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        let response = io::read_to_string(socket).unwrap();
        let id = response
            .split_once("\r\n\r\n")
            .and_then(|(_, body)| serde_json::from_str::<Value>(body).ok()?["id"].as_u64());
        id.unwrap_or_else(|| panic!("{body}: {response}")) as u32
    }

    /// Registers an Avro schema with rules in the stand-in.
    pub fn register_with_rules(&self, subject: &str, schema: &str, rule_set: Value) {
        self.state()
            .register(subject, &json!({ "schema": schema, "ruleSet": rule_set }));
    }

    /// Deletes a subject permanently. Its ids stay readable, as if other subjects had the same schemas.
    pub fn delete(&self, subject: &str) {
        self.state().subjects.remove(subject);
    }

    pub fn soft_delete(&self, subject: &str, version: usize) {
        self.state().deleted.insert((subject.to_owned(), version));
    }

    /// Makes an id of the default context unknown, as it is once no subject has its schema.
    pub fn delete_id(&self, id: u32) {
        self.state().schemas.get_mut("").unwrap()[id as usize - 1] = Value::Null;
    }

    /// Closes each connection without an answer from now on. The port stays bound, so that no
    /// other test can take it.
    pub fn down(&self) {
        self.state().is_down = true;
    }

    pub fn up(&self) {
        self.state().is_down = false;
    }

    /// Returns the number of requests so far, including those that were not answered.
    pub fn requests(&self) -> usize {
        self.state().requests
    }

    pub fn require_basic(&self, user: &str, password: &str) {
        let pair = openssl::base64::encode_block(format!("{user}:{password}").as_bytes());
        self.require_header("authorization", &format!("Basic {pair}"));
    }

    pub fn require_bearer(&self, token: &str) {
        self.require_header("authorization", &format!("Bearer {token}"));
    }

    pub fn require_header(&self, name: &str, value: &str) {
        (self.state().headers).insert(name.to_lowercase(), value.to_owned());
    }

    /// Serves the API under a path such as `/apis/ccompat/v7`.
    pub fn set_base_path(&self, path: &str) {
        self.state().base_path = path.to_owned();
    }

    pub fn set_fault(&self, fault: Option<RegistryFault>) {
        self.state().fault = fault;
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let Some(state) = &self.state else { return };
        if let Ok(mut state) = state.lock() {
            (state.is_dropped, state.is_down) = (true, true);
        }
        // A connection wakes the thread that accepts them.
        let _ = TcpStream::connect(self.address);
    }
}

struct HttpRequest {
    method: String,
    path: String,
    query: String,
    headers: BTreeMap<String, String>,
    body: Value,
}

fn read_request(stream: &mut impl BufRead) -> io::Result<HttpRequest> {
    let lines = stream.by_ref().lines();
    let head = lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head: Vec<String> = head.collect::<io::Result<_>>()?;
    let headers = head.iter().skip(1).filter_map(|line| line.split_once(':'));
    let headers = BTreeMap::from_iter(
        headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())),
    );
    let mut words = head
        .first()
        .ok_or(io::ErrorKind::UnexpectedEof)?
        .split([' ', '?']);
    let length = headers
        .get("content-length")
        .and_then(|length| length.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body)?;
    Ok(HttpRequest {
        method: words.next().unwrap_or_default().to_owned(),
        path: words.next().unwrap_or_default().to_owned(),
        query: percent_decode_str(words.next().unwrap_or_default())
            .decode_utf8_lossy()
            .into(),
        headers,
        body: serde_json::from_slice(&body).unwrap_or_default(),
    })
}

/// Answers one request, and closes the connection.
fn serve(stream: impl Read + Write, state: &Mutex<RegistryState>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = read_request(&mut stream)?;
    let mut state = state.lock().unwrap();
    state.requests += 1;
    let fault = state.fault;
    let (status, body) = match fault {
        _ if state.is_down => return Ok(()),
        Some(RegistryFault::Oversized) => (200, " ".repeat(32 << 20)),
        Some(RegistryFault::Status(status)) => (status, "<html>error</html>".to_owned()),
        Some(RegistryFault::Stall) | None => match state.answer(&request) {
            Ok(body) => (200, body.to_string()),
            Err((code, message)) => (
                if code > 999 { code / 100 } else { code },
                json!({ "error_code": code, "message": message }).to_string(),
            ),
        },
    };
    drop(state);
    let response = format!(
        "HTTP/1.1 {status} Status\r\nContent-Type: application/vnd.schemaregistry.v1+json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    if let Some(RegistryFault::Stall) = fault {
        let start = &response.as_bytes()[..response.len() - 1];
        stream.get_mut().write_all(start)?;
        return io::copy(&mut stream, &mut io::sink()).map(drop);
    }
    stream.get_mut().write_all(response.as_bytes())
}

/// A response's body, or the API's error code and message.
type Answer<T = Value> = Result<T, (u16, &'static str)>;

/// Returns the members of a request that identify a schema. Responses omit the default values.
fn identity(body: &Value) -> Value {
    let mut schema = json!({ "schema": body["schema"] });
    for (name, default) in [
        ("schemaType", json!("AVRO")),
        ("references", json!([])),
        ("ruleSet", Value::Null),
    ] {
        if !body[name].is_null() && body[name] != default {
            schema[name] = body[name].clone();
        }
    }
    schema
}

/// Returns the name of a subject's context, which is empty for the default one.
fn context(subject: &str) -> &str {
    let qualified = subject
        .strip_prefix(":.")
        .and_then(|rest| rest.split_once(':'));
    qualified.map_or("", |(context, _)| context)
}

impl RegistryState {
    fn schema(&self, subject: &str, id: usize) -> Option<&Value> {
        let schema = self.schemas.get(context(subject))?.get(id.checked_sub(1)?);
        schema.filter(|schema| !schema.is_null())
    }

    /// Registers a schema. As in Confluent's registry, an identical schema keeps its id, and its
    /// version within a subject.
    fn register(&mut self, subject: &str, body: &Value) -> u32 {
        let schema = identity(body);
        let schemas = self.schemas.entry(context(subject).to_owned()).or_default();
        let known = schemas.iter().position(|known| *known == schema);
        let id = 1 + known.unwrap_or(schemas.len()) as u32;
        if known.is_none() {
            schemas.push(schema);
        }
        let versions = self.subjects.entry(subject.to_owned()).or_default();
        if !versions.contains(&id) {
            versions.push(id);
        }
        id
    }

    fn versions(&self, subject: &str) -> Answer<&[u32]> {
        let versions = self.subjects.get(subject);
        Ok(versions.ok_or((40401, "Subject not found."))?)
    }

    fn version(&self, subject: &str, version: &str, query: &str) -> Answer {
        let versions = self.versions(subject)?;
        let is_visible = |version: &usize| {
            query == "deleted=true" || !self.deleted.contains(&(subject.to_owned(), *version))
        };
        let latest = (1..=versions.len()).rfind(is_visible);
        let latest = latest.ok_or((40401, "Subject not found."))?;
        let version = match (version, version.parse()) {
            ("latest" | "-1", _) => latest,
            (_, Ok(version @ 1..)) => version,
            _ => return Err((42202, "The specified version is not a valid version id.")),
        };
        let id = versions.get(version - 1).filter(|_| is_visible(&version));
        let id = *id.ok_or((40402, "Version not found."))?;
        let mut response = self.schema(subject, id as usize).unwrap().clone();
        response["subject"] = subject.into();
        response["version"] = version.into();
        response["id"] = id.into();
        Ok(response)
    }

    fn answer(&mut self, request: &HttpRequest) -> Answer {
        const NO_RESOURCE: (u16, &str) = (404, "HTTP 404 Not Found");
        const NO_SCHEMA: (u16, &str) = (40403, "Schema not found");
        if (self.headers.iter()).any(|(name, value)| request.headers.get(name) != Some(value)) {
            return Err((401, "Unauthorized"));
        }
        let path = request.path.strip_prefix(&self.base_path);
        let segments = path.ok_or(NO_RESOURCE)?.split('/').skip(1);
        let segments = Vec::from_iter(segments.map(|s| percent_decode_str(s).decode_utf8_lossy()));
        let segments = Vec::from_iter(segments.iter().map(|segment| &**segment));
        match (request.method.as_str(), &segments[..]) {
            ("GET", ["schemas", "ids", id]) => {
                let subject = request.query.strip_prefix("subject=").unwrap_or_default();
                let schema = id.parse().ok().and_then(|id| self.schema(subject, id));
                schema.cloned().ok_or(NO_SCHEMA)
            }
            ("GET", ["subjects"]) => Ok(self.subjects.keys().cloned().collect()),
            ("GET", ["subjects", subject, "versions"]) => {
                Ok((1..=self.versions(subject)?.len()).collect())
            }
            ("GET", ["subjects", subject, "versions", version]) => {
                self.version(subject, version, &request.query)
            }
            ("POST", ["subjects", _, ..]) if !request.body["schema"].is_string() => {
                Err((42201, "Invalid schema"))
            }
            ("POST", ["subjects", subject, "versions"]) => {
                Ok(json!({ "id": self.register(subject, &request.body) }))
            }
            ("POST", ["subjects", subject]) => {
                let wanted = identity(&request.body);
                let mut ids = self.versions(subject)?.iter();
                let at = ids.position(|id| self.schema(subject, *id as usize) == Some(&wanted));
                self.version(subject, &(1 + at.ok_or(NO_SCHEMA)?).to_string(), "")
            }
            _ => Err(NO_RESOURCE),
        }
    }
}
