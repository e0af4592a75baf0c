//! Scrapes the worker's metrics once a second during a drain, like an aggressively configured
//! Prometheus.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

pub struct Scraper {
    stop: Sender<()>,
    thread: JoinHandle<u64>,
}

impl Scraper {
    /// Starts scraping. `log` is the worker's log file, which contains its listen address.
    pub fn start(log: &Path) -> Self {
        let (stop, stopped) = channel();
        let log = log.to_owned();
        let thread = std::thread::spawn(move || {
            let mut scraped = 0;
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                scraped +=
                    u64::from(scrape(&log).is_some_and(|text| text.contains("slot_lag_seconds")));
            }
            scraped
        });
        Scraper { stop, thread }
    }

    /// Stops scraping, and returns the number of successful scrapes.
    pub fn stop(self) -> u64 {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}

fn scrape(log: &PathBuf) -> Option<String> {
    let log = std::fs::read_to_string(log).ok()?;
    let address = log
        .split("\"address\":\"http://")
        .nth(1)?
        .split('/')
        .next()?;
    let mut stream = TcpStream::connect(address).ok()?;
    write!(stream, "GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}
