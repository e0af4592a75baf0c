//! The error of the Avro encoder and decoder.

use std::fmt;

/// Says why a value, a record or a schema is invalid. Any data in it is shortened and escaped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AvroError {
    path: String,
    problem: String,
}

impl AvroError {
    pub(super) fn new(problem: impl Into<String>) -> Self {
        Self::at(String::new(), problem)
    }

    pub(super) fn at(path: String, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        AvroError { path, problem }
    }

    /// Returns the path of the value, such as `$.items[2].price`. It is empty if the error is not
    /// about a JSON value.
    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn problem(&self) -> &str {
        &self.problem
    }
}

impl fmt::Display for AvroError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.problem)
    }
}

impl std::error::Error for AvroError {}
