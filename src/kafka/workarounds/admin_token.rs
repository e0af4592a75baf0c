//! Gives an admin client an OAuth token from a file or a command.
//!
//! Other clients ask for their token when they are polled. The `rdkafka` crate never polls an admin
//! client for that, and does not wrap `rd_kafka_oauthbearer_set_token`, hence the `unsafe` code.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::sync::Arc;

use rdkafka::admin::AdminClient;
use rdkafka::bindings;
use rdkafka::client::{DefaultClientContext, OAuthToken};
use rdkafka::types::RDKafkaRespErr::{RD_KAFKA_RESP_ERR__STATE, RD_KAFKA_RESP_ERR_NO_ERROR};

use crate::config::TokenProvider;
use crate::error::{Error, Result, blocking};

pub(in crate::kafka) type Admin = AdminClient<DefaultClientContext>;

/// Sets an unexpired token for the client's next logins. A missing or invalid token is a transient
/// error, because another program might be replacing it.
pub(in crate::kafka) async fn refresh(admin: &Admin, tokens: &Arc<TokenProvider>) -> Result<()> {
    let failed = |why: String| Error::transient("could not authenticate to Kafka").because(why);
    let tokens = Arc::clone(tokens);
    let fetched = blocking("fetches an OAuth token", move || tokens.token()).await?;
    let token = fetched.map_err(|e| failed(e.line()))?;
    set(admin, token).map_err(failed)
}

/// Passes the token to librdkafka, or returns why it is unusable.
fn set(admin: &Admin, token: OAuthToken) -> Result<(), String> {
    let c_string = |text: String| CString::new(text).or(Err("the OAuth token has a NUL byte"));
    let value = c_string(token.token)?;
    let principal = c_string(token.principal_name)?;
    let mut reason = [0_u8; 512];
    // SAFETY: the client, the strings and the buffer outlive the call. librdkafka copies the strings,
    // reads no extensions if their number is 0, and writes at most `reason.len()` bytes.
    let code = unsafe {
        bindings::rd_kafka_oauthbearer_set_token(
            admin.inner().native_ptr(),
            value.as_ptr(),
            token.lifetime_ms,
            principal.as_ptr(),
            std::ptr::null_mut(),
            0,
            reason.as_mut_ptr().cast(),
            reason.len(),
        )
    };
    // `__STATE` means that security.protocol has no SASL, so the client needs no token.
    if matches!(code, RD_KAFKA_RESP_ERR_NO_ERROR | RD_KAFKA_RESP_ERR__STATE) {
        return Ok(());
    }
    let reason = CStr::from_bytes_until_nul(&reason).unwrap_or_default();
    Err(reason.to_string_lossy().into_owned())
}
