# Everything is fetched and started by scripts/, below .dev/; see the README.

.PHONY: help demo test differential sim fuzz torture bench bench-instructions dist image check-install clean

help:
	@echo 'make demo [EVENTS=n] [RATE=n]   watch orders become messages; ends after n events, else at Ctrl-C'
	@echo 'make test                       what must hold at each commit: format, lints, docs, tests'
	@echo 'make test ALL=1                 before a release: each promise also in its other forms'
	@echo 'make differential [ROWS=n] [SEED=n]  generated rows and connectors: Debezium beside the worker'
	@echo 'make sim [SEEDS=n] [SEED=first]  n histories in the simulator; TRACE=1 tells them step by step'
	@echo 'make fuzz [TARGET=t] [SECONDS=n]  libFuzzer on what reads bytes of others; a minute for each target'
	@echo 'make torture [KILLS=n] [PG=n] [BROKER=n] [REQUESTS=n] [PROMOTIONS=n] [COPIED_SLOTS=n] [POISON=n] [EXACTLY_ONCE=1] [SEED=n]'
	@echo '                                kill the worker and its servers under load; nothing may be lost'
	@echo 'make torture ROWS=n | BACKLOG=n [AS_MB=n]   memory: one transaction, or a backlog of Kafka'
	@echo 'make bench [QUICK=1] [ONLY=path]  measure against pg_recvlogical and Debezium (about an hour)'
	@echo 'make bench-instructions         instructions of each stage of the core, against those on record'
	@echo 'make dist                       a tarball and a Debian package, tried in an old Debian; in target/dist'
	@echo 'make image                      the container image, tried on real servers'
	@echo 'make check-install              cargo install from a clone of the last commit, into an empty folder'
	@echo 'make clean                      remove what was fetched and built'

demo:
	@EVENTS='$(EVENTS)' RATE='$(RATE)' scripts/demo.sh

test:
	@ALL='$(ALL)' scripts/test.sh

differential:
	@ROWS='$(or $(ROWS),1000)' SEED='$(SEED)' OUTBOX_TESTS_MUST_RUN=1 cargo test --quiet --test it \
		--features "$$(scripts/cargo-features.sh),real-servers" -- --nocapture differential::

sim:
	@SEEDS='$(or $(SEEDS),100000)' SEED='$(SEED)' TRACE='$(TRACE)' RUST_BACKTRACE=0 \
		cargo test --quiet --release --no-default-features --test sim -- --nocapture every_history

fuzz:
	@scripts/fuzz.sh run '$(TARGET)' '$(or $(SECONDS),60)'

torture:
	@KILLS='$(KILLS)' PG='$(PG)' BROKER='$(BROKER)' REQUESTS='$(REQUESTS)' PROMOTIONS='$(PROMOTIONS)' POISON='$(POISON)' EXACTLY_ONCE='$(EXACTLY_ONCE)' SEED='$(SEED)' \
		COPIED_SLOTS='$(COPIED_SLOTS)' ROWS='$(ROWS)' BACKLOG='$(BACKLOG)' AS_MB='$(AS_MB)' scripts/torture.sh

bench:
	@QUICK='$(QUICK)' ONLY='$(ONLY)' EVENTS='$(EVENTS)' ROUNDS='$(ROUNDS)' scripts/bench.sh

bench-instructions:
	@RECORD='$(RECORD)' cargo bench --quiet --no-default-features --bench instructions

dist:
	@scripts/dist.sh

image:
	@scripts/image.sh

check-install:
	@scripts/check-install.sh

clean:
	rm -rf .dev target
