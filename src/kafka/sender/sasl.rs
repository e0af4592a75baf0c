//! The client's side of the SASL mechanisms: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use openssl::error::ErrorStack;
use openssl::hash::{MessageDigest, hash};
use openssl::pkey::PKey;
use openssl::sign::Signer;

use crate::config::KafkaConfig;

/// Fewer iterations would make the password cheap to guess from the proof, and more would stall the sender.
const ITERATIONS: RangeInclusive<usize> = 4096..=1_000_000;

/// The next message to the broker, and what to do with its reply.
pub(super) type Turn = (Vec<u8>, Expected);
type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

pub(super) enum Expected {
    /// The error code alone decides. Some services add a text to a successful reply.
    Anything,
    /// Any other reply describes why a token is rejected.
    Empty,
    Challenge(Scram),
    /// The proof that the broker knows the password.
    Signature(Vec<u8>),
}

pub(super) struct Scram {
    digest: MessageDigest,
    password: String,
    nonce: String,
    /// The first message, without its header.
    first: String,
}

/// Reads the current password or token, and returns the first message. Blocks.
pub(super) fn begin(mechanism: &str, kafka: &KafkaConfig) -> Result<Turn> {
    if let Some(tokens) = &kafka.tokens {
        let token = tokens.token().map_err(|e| e.line())?.token;
        let message = format!("n,,\x01auth=Bearer {token}\x01\x01");
        return Ok((message.into(), Expected::Empty));
    }
    // librdkafka drops the spaces before every value.
    let password = kafka.sasl_password().map_err(|e| e.line())?;
    let password = password
        .as_ref()
        .map_or("", |it| it.reveal().trim_ascii_start());
    let user = kafka.properties.get("sasl.username");
    let user = user.map_or("", |user| user.trim_ascii_start());
    let digest = match mechanism {
        "PLAIN" => return Ok((format!("\0{user}\0{password}").into(), Expected::Anything)),
        "SCRAM-SHA-1" => MessageDigest::sha1(),
        "SCRAM-SHA-256" => MessageDigest::sha256(),
        "SCRAM-SHA-512" => MessageDigest::sha512(),
        _ => return Err("sasl.mechanism is not supported".into()),
    };
    let mut nonce = [0; 24];
    openssl::rand::rand_bytes(&mut nonce)?;
    Ok(Scram::begin(
        digest,
        user,
        password,
        BASE64_STANDARD.encode(nonce),
    ))
}

impl Expected {
    /// Returns the next turn, or `None` if the login is complete. Blocks.
    pub(super) fn after(self, reply: &[u8]) -> Result<Option<Turn>> {
        let reply = String::from_utf8_lossy(reply);
        match self {
            Expected::Anything => Ok(None),
            Expected::Empty if reply.is_empty() => Ok(None),
            Expected::Empty => Err(reply.into()),
            Expected::Challenge(scram) => scram.prove(&reply).map(Some),
            Expected::Signature(expected) => {
                match BASE64_STANDARD.decode(attribute(&reply, "v=")?)? == expected {
                    true => Ok(None),
                    false => Err("the broker's SCRAM signature is wrong".into()),
                }
            }
        }
    }
}

impl Scram {
    /// Like Kafka's clients, this does not normalize the name or the password.
    fn begin(digest: MessageDigest, user: &str, password: &str, nonce: String) -> Turn {
        let user = user.replace('=', "=3D").replace(',', "=2C");
        let first = format!("n={user},r={nonce}");
        let message = format!("n,,{first}");
        let scram = Scram {
            digest,
            password: password.to_owned(),
            nonce,
            first,
        };
        (message.into(), Expected::Challenge(scram))
    }

    fn prove(&self, challenge: &str) -> Result<Turn> {
        let nonce = attribute(challenge, "r=")?;
        let salt = BASE64_STANDARD.decode(attribute(challenge, "s=")?)?;
        let iterations = attribute(challenge, "i=")?.parse()?;
        if !nonce.starts_with(&self.nonce) || !ITERATIONS.contains(&iterations) {
            return Err("the broker's SCRAM challenge has a wrong nonce or iteration count".into());
        }
        let (password, mut salted) = (self.password.as_bytes(), vec![0; self.digest.size()]);
        openssl::pkcs5::pbkdf2_hmac(password, &salt, iterations, self.digest, &mut salted)?;
        let unproven = format!("c=biws,r={nonce}");
        let transcript = format!("{},{challenge},{unproven}", self.first);
        let client_key = self.hmac(&salted, "Client Key")?;
        let signature = self.hmac(&hash(self.digest, &client_key)?, &transcript)?;
        let proof = Vec::from_iter(client_key.iter().zip(signature).map(|(a, b)| a ^ b));
        let message = format!("{unproven},p={}", BASE64_STANDARD.encode(proof));
        let expected = self.hmac(&self.hmac(&salted, "Server Key")?, &transcript)?;
        Ok((message.into(), Expected::Signature(expected)))
    }

    fn hmac(&self, key: &[u8], text: &str) -> Result<Vec<u8>, ErrorStack> {
        let key = PKey::hmac(key)?;
        Signer::new(self.digest, &key)?.sign_oneshot_to_vec(text.as_bytes())
    }
}

fn attribute<'a>(message: &'a str, name: &str) -> Result<&'a str> {
    let found = message.split(',').find_map(|it| it.strip_prefix(name));
    Ok(found.ok_or_else(|| format!("the broker's SCRAM message lacks {name}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenged(challenge: &str) -> Result<Option<Turn>> {
        let (first, expected) = Scram::begin(MessageDigest::sha256(), "a=,", "pw", "abc".into());
        assert_eq!(first, b"n,,n=a=3D=2C,r=abc");
        expected.after(challenge.as_bytes())
    }

    #[test]
    fn only_a_plain_login_ignores_the_reply() {
        let (_, plain) = begin("PLAIN", &KafkaConfig::for_test("127.0.0.1")).unwrap();
        assert!(plain.after(b"welcome").unwrap().is_none());
        assert!(Expected::Empty.after(b"invalid_token").is_err());
    }

    #[test]
    fn a_weak_or_malformed_challenge_gets_no_proof() {
        for challenge in [
            "r=xyzdef,s=AAAA,i=4096",
            "r=abcdef,s=AAAA,i=1",
            "r=abcdef,s=AAAA,i=4000000000",
            "r=abcdef,s=?,i=4096",
            "",
        ] {
            assert!(challenged(challenge).is_err(), "{challenge}");
        }
    }

    #[test]
    fn a_broker_must_prove_that_it_knows_the_password() {
        for reply in ["", "v=", "v=AAAA", "e=other-error"] {
            let (_, expected) = challenged("r=abcdef,s=AAAA,i=4096").unwrap().unwrap();
            assert!(expected.after(reply.as_bytes()).is_err(), "{reply}");
        }
    }
}
