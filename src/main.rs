//! The allocator is the system's: mimalloc needs three times the memory, and next to no less processor time.

fn main() -> std::process::ExitCode {
    outbox_tailer::internal::main()
}
