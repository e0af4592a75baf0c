//! A broker with SASL authentication and ACLs.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use super::servers::{Kafka, LONG_SESSION, free_port};
use super::test_env::TestEnv;

/// Operation codes from Kafka's protocol (`AclOperation`).
pub const ALL: i8 = 2;
pub const READ: i8 = 3;
pub const WRITE: i8 = 4;
pub const CREATE: i8 = 5;
pub const DESCRIBE: i8 = 8;
pub const DESCRIBE_CONFIGS: i8 = 10;

/// API keys of CreateAcls and DeleteAcls. The tests send version 1 themselves, because librdkafka's
/// Rust binding exposes neither.
const CREATE_ACLS: i16 = 30;
const DELETE_ACLS: i16 = 31;

const ALLOW: i8 = 3;

/// An ACL's resource type and pattern type (literal or prefixed).
type Resource = (u8, u8);
const TOPIC: Resource = (2, 3);
const TRANSACTIONAL_IDS: Resource = (5, 4);

/// A broker with an authorizer. Clients on its plaintext listener are superusers.
pub struct SecuredKafka {
    pub kafka: Arc<Kafka>,
    /// The port of the SASL listener.
    pub port: u16,
}

impl SecuredKafka {
    /// Starts a broker with these users, who share one password, and with additional broker
    /// `properties`.
    pub fn start(users: &[&str], properties: &[&str]) -> Self {
        let port = free_port();
        let logins: String = users
            .iter()
            .map(|user| format!(" user_{user}=\"S3cr3t\""))
            .collect();
        let listeners =
            format!("listeners=PLAINTEXT://127.0.0.1:{{port}},SASL_PLAINTEXT://127.0.0.1:{port}");
        let jaas = format!(
            "listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required{logins};"
        );
        let own = [
            &listeners,
            "sasl.enabled.mechanisms=PLAIN",
            &jaas,
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users=User:ANONYMOUS",
            LONG_SESSION,
        ];
        SecuredKafka {
            kafka: Arc::new(Kafka::start(&[&own, properties].concat())),
            port,
        }
    }

    /// Configures the environment's worker and commands to authenticate as `user`.
    pub fn log_in(&self, env: &mut TestEnv, user: &str) {
        env.settings.kafka = "sasl_password = 'S3cr3t'".to_owned();
        env.settings.properties = format!(
            "'security.protocol' = 'SASL_PLAINTEXT'\n'sasl.mechanism' = 'PLAIN'\n'sasl.username' = '{user}'"
        );
        env.brokers = format!("127.0.0.1:{}", self.port);
        env.write_config();
    }

    pub fn allow(&self, user: &str, topic: &str, operations: &[i8]) {
        self.change(CREATE_ACLS, user, (TOPIC, topic), operations, ALLOW);
    }

    /// Allows the user to use all transactional ids with this prefix.
    pub fn allow_transactions(&self, user: &str, prefix: &str) {
        self.change(
            CREATE_ACLS,
            user,
            (TRANSACTIONAL_IDS, prefix),
            &[WRITE, DESCRIBE],
            ALLOW,
        );
    }

    /// Adds or removes an ACL that denies the user all operations on the topic.
    pub fn deny(&self, user: &str, topic: &str, denied: bool) {
        const DENY: i8 = 2;
        self.change(
            if denied { CREATE_ACLS } else { DELETE_ACLS },
            user,
            (TOPIC, topic),
            &[ALL],
            DENY,
        );
    }

    /// Adds or removes an ACL that denies the user Write on the topic.
    pub fn change_write(&self, user: &str, topic: &str, may: bool) {
        const DENY: i8 = 2;
        self.change(
            if may { DELETE_ACLS } else { CREATE_ACLS },
            user,
            (TOPIC, topic),
            &[WRITE],
            DENY,
        );
    }

    fn change(
        &self,
        request_key: i16,
        user: &str,
        ((resource, pattern), name): (Resource, &str),
        operations: &[i8],
        permission: i8,
    ) {
        let mut request = [request_key, 1].map(i16::to_be_bytes).concat();
        request.extend(0i32.to_be_bytes()); // correlation id
        request.extend(string("test"));
        request.extend(i32::try_from(operations.len()).unwrap().to_be_bytes());
        for operation in operations {
            request.push(resource);
            request.extend(string(name));
            request.push(pattern);
            request.extend(string(&format!("User:{user}")));
            request.extend(string("*"));
            request.extend([operation, &permission].map(|number| number.cast_unsigned()));
        }
        send(self.kafka.port, &request);
    }
}

/// Sends a request and asserts that it succeeded. The response must start with a throttle time, an
/// entry count and the first entry's error code.
pub fn send(port: u16, request: &[u8]) {
    let mut broker = TcpStream::connect(("127.0.0.1", port)).unwrap();
    broker
        .write_all(&i32::try_from(request.len()).unwrap().to_be_bytes())
        .unwrap();
    broker.write_all(request).unwrap();
    let mut answer = [0; 18]; // with length and correlation id
    broker.read_exact(&mut answer).unwrap();
    assert_eq!(answer[16..], [0, 0], "{answer:?}");
}

/// Encodes a string for Kafka's protocol: a length followed by the bytes.
pub fn string(text: &str) -> Vec<u8> {
    [
        &i16::try_from(text.len()).unwrap().to_be_bytes()[..],
        text.as_bytes(),
    ]
    .concat()
}
