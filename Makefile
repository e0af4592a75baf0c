# The scripts in scripts/ download and start all servers under .dev/; see docs/testing.md.

.PHONY: help demo check test test-rest coverage differential model sim fuzz torture bench bench-instructions dist image check-install check-fresh-machine clean

help:
	@echo 'make demo [EVENTS=n] [RATE=n]        start PostgreSQL and Kafka and run the demo, for n events or until Ctrl-C'
	@echo 'make check                           run formatting, Clippy and the tests that need no server'
	@echo 'make test                            run the tests that need no server, and those of the promises and commands'
	@echo 'make test-rest                       run the other tests with real servers, and the lints'
	@echo 'make test ALL=1 [SHARD=k/n]          run both and the long pre-release tests, or only one share of the long ones'
	@echo 'make coverage [ALL=1]                report the line coverage of the tests by module'
	@echo 'make differential [ROWS=n] [SEED=n]  compare the worker with Debezium on generated rows and connectors'
	@echo 'make model                           run random sequences of faults and commands, and check that no event is lost'
	@echo 'make sim [SEEDS=n] [SEED=first]      simulate n histories; TRACE=1 prints each step'
	@echo 'make fuzz [TARGET=t] [SECONDS=n]     fuzz the parsers with libFuzzer, one minute per target by default'
	@echo 'make torture [KILLS=n] [PG=n] [BROKER=n] [REQUESTS=n] [PROMOTIONS=n] [COPIED_SLOTS=n] [REGISTRY=n]'
	@echo '             [POISON=n] [EXACTLY_ONCE=1] [STREAMING=1] [MESSAGES=1] [AVRO=1] [SENDER=builtin] [SEED=n]'
	@echo '                                     kill the worker and the servers under load, and check that no event is lost'
	@echo 'make torture SOAK=minutes            check that one worker does not grow while its servers keep failing'
	@echo 'make torture ROWS=n | BACKLOG=n [AS_MB=n]'
	@echo '                                     measure memory use for one large transaction, or for a Kafka outage'
	@echo 'make bench [QUICK=1] [ONLY=path]     benchmark against Debezium and a bare producer (about an hour)'
	@echo 'make bench-instructions              compare instruction counts in the core with the recorded ones'
	@echo 'make dist                            build a tarball and a Debian package in target/dist, and test them on Debian 11'
	@echo 'make image                           build the container image, and test it against real servers'
	@echo 'make check-install                   package the last commit as a crate, and test cargo install from it'
	@echo 'make check-fresh-machine             run make demo and make test as an ordinary user in a minimal Debian 12'
	@echo 'make clean                           remove all downloads and build output'

demo:
	@EVENTS='$(EVENTS)' RATE='$(RATE)' scripts/demo.sh

check:
	@scripts/test.sh check

test:
	@ALL='$(ALL)' SHARD='$(SHARD)' scripts/test.sh

test-rest:
	@ALL= SHARD= scripts/test.sh test-rest

coverage:
	@ALL='$(ALL)' scripts/coverage.sh

differential:
	@ROWS='$(or $(ROWS),1000)' SEED='$(SEED)' CI=true cargo test --quiet --test it \
		--features "$$(scripts/cargo-features.sh),real-servers" -- --nocapture differential::

model:
	@CI=true cargo test --quiet --test it --features "$$(scripts/cargo-features.sh),real-servers" -- --nocapture in_many_histories

sim:
	@SEEDS='$(or $(SEEDS),100000)' SEED='$(SEED)' TRACE='$(TRACE)' RUST_BACKTRACE=0 \
		cargo test --quiet --release --no-default-features --test sim -- --nocapture every_history

fuzz:
	@scripts/fuzz.sh run '$(TARGET)' '$(or $(SECONDS),60)'

torture:
	@KILLS='$(KILLS)' PG='$(PG)' BROKER='$(BROKER)' REQUESTS='$(REQUESTS)' PROMOTIONS='$(PROMOTIONS)' POISON='$(POISON)' EXACTLY_ONCE='$(EXACTLY_ONCE)' SEED='$(SEED)' \
		REGISTRY='$(REGISTRY)' STREAMING='$(STREAMING)' MESSAGES='$(MESSAGES)' AVRO='$(AVRO)' SENDER='$(SENDER)' \
		COPIED_SLOTS='$(COPIED_SLOTS)' SOAK='$(SOAK)' ROWS='$(ROWS)' BACKLOG='$(BACKLOG)' AS_MB='$(AS_MB)' scripts/torture.sh

bench:
	@QUICK='$(QUICK)' ALL='$(ALL)' BASELINE='$(BASELINE)' ONLY='$(ONLY)' EVENTS='$(EVENTS)' ROUNDS='$(ROUNDS)' CLUSTER_RATE='$(CLUSTER_RATE)' scripts/bench.sh

bench-instructions:
	@RECORD='$(RECORD)' cargo bench --quiet --no-default-features --bench instructions

dist:
	@scripts/release/dist.sh

image:
	@scripts/release/image.sh

check-install:
	@scripts/release/check-install.sh

check-fresh-machine:
	@scripts/release/check-fresh-machine.sh

clean:
	rm -rf .dev target
