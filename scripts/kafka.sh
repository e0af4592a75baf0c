#!/usr/bin/env bash
# A development Apache Kafka (KRaft), fetched with Maven and run below .dev/ (or $OUTBOX_DEV_DIR).
#
#   kafka.sh fetch                             fetch the jars; the last line printed is their directory
#   kafka.sh start DIR PORT [property=value..] run a broker, wait until it serves, print 127.0.0.1:PORT
#   kafka.sh stop DIR [TERM|KILL]              stop the broker and wait until it has exited
#   kafka.sh tool NAME ARGUMENT..              run the equivalent of kafka-NAME.sh: topics, acls, configs, transactions, get-offsets, console-consumer
#
# Exit codes: 1 failed, 2 usage error, 3 Kafka is unavailable on this machine (no Java 25+, Maven or registry).
# Environment: OUTBOX_DEV_DIR; KAFKA_HEAP_OPTS (JVM options); KAFKA_CLUSTER_ID and KAFKA_FORMAT_ARGS
# (the cluster id and further `storage format` arguments, for the first start on a DIR); KAFKA_OLD_VERSION (a version
# 2.x or 4.x to fetch or start instead; 2.x runs as a single broker with its own ZooKeeper).
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
dev=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../.dev}")
old=${KAFKA_OLD_VERSION:-}
libs=$dev/kafka/libs${old:+-$old}
has_zookeeper=false
case $old in
  '') artifacts=("$here/kafka-pom.xml") ;;
  2.*) artifacts=("org.apache.kafka:kafka_2.12:$old" org.slf4j:slf4j-log4j12:1.7.28) has_zookeeper=true ;;
  *) artifacts=("org.apache.kafka:kafka_2.13:$old" org.apache.logging.log4j:log4j-slf4j-impl:2.26.1) ;;
esac

die() { local code=$1; shift; echo "kafka.sh: $*" >&2; exit "$code"; }
usage() { sed -n '4,7s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

need_jars() {
  local home
  home=$("$here/install/java.sh" home)
  java=$home/bin/java
  java_version=$(sed -n 's/^JAVA_VERSION="\(.*\)"/\1/p' "$home/release")
  "$here/install/maven.sh" jars "$libs" "${artifacts[@]}"
}

fetch() {
  need_jars
  [[ -n $old || -e $(classes) ]] || (keep_classes) >&2 || true
  echo "$libs"
}

# A class data archive from an earlier broker, which halves the processor time of a start.
classes() { echo "$dev/kafka/classes-$java_version.jsa"; }
keep_classes() {
  local port=$((31000 + RANDOM % 1700))
  work=$(mktemp -d "$dev/kafka/classes.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  KAFKA_HEAP_OPTS="-Xmx256m -XX:+UseSerialGC -XX:ArchiveClassesAtExit=$work/jsa" start "$work/broker" "$port"
  stop "$work/broker"
  mv "$work/jsa" "$(classes)"
}

# Checks that process $1 is the broker of $dir, because the pid might have been reused.
is_ours() { grep -qszxF "$dir/server.properties" "/proc/$1/cmdline"; }

# A killed process keeps its ports and locks until its last thread exits, and stays a zombie if it is not reaped.
is_gone() {
  local tasks
  [[ -d /proc/$1 ]] || return 0
  # find fails if a thread exits during the listing, which says nothing about the process.
  tasks=$(find "/proc/$1/task" -mindepth 1 -maxdepth 1 2>/dev/null | wc -l) || true
  [[ -d /proc/$1 ]] || return 0
  ((tasks <= 1)) && ! grep -q '[^[:space:]]' <(tr -d '\0' 2>/dev/null <"/proc/$1/cmdline")
}

# until_true SECONDS COMMAND...
until_true() {
  local end=$((SECONDS + $1)); shift
  until "$@"; do
    ((SECONDS < end)) || return 1
    sleep 0.1
  done
}

# Generates an id like `StorageTool random-uuid`, without the second that starting a JVM takes.
random_id() {
  local id=-
  while [[ $id == -* ]]; do id=$(head -c 16 /dev/urandom | base64 | tr '+/' '-_' | tr -d '='); done
  echo "$id"
}

port_free() { ! (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# launch DIR COMMAND...: runs a server in the background, with DIR/server.properties as its last argument.
launch() {
  (
    # The server outlives this script, so it must not inherit the caller's pipes or locks.
    for fd in /proc/self/fd/*; do
      fd=${fd##*/}
      if ((fd > 2 && fd < 255)); then eval "exec $fd>&-"; fi
    done
    cd "$1"
    exec setsid "${@:2}" "$1/server.properties" </dev/null >>kafka.log 2>&1
  ) </dev/null >/dev/null 2>&1 &
  echo "$!" >"$1/kafka.pid"
  disown
}

start() {
  if (($# < 2)) || [[ ! $2 =~ ^[0-9]+$ ]]; then usage; fi
  dir=$(realpath -m "$1")
  local port=$2 arg pid
  shift 2
  local -A given=()
  for arg; do
    [[ $arg == *=* ]] || die 2 "expected property=value, got: $arg"
    given[${arg%%=*}]=${arg#*=}
  done

  need_jars
  mkdir -p "$dir"
  if [[ -s $dir/kafka.pid ]]; then
    pid=$(<"$dir/kafka.pid")
    if is_ours "$pid"; then die 1 "already running on $dir (pid $pid)"; fi
  fi
  # A killed broker loses its command line, which identifies it, before it closes its ports.
  until_true 30 port_free "$port" || die 1 "port $port is in use"

  # Take the controller's port from controller.quorum.voters or from the previous start. Otherwise pick a free
  # port below the ephemeral range.
  local id=${given[node.id]:-1} roles=${given[process.roles]:-broker,controller} cport=
  if $has_zookeeper; then roles=broker; fi # ZooKeeper takes the controller's port
  if [[ ,${given[controller.quorum.voters]:-} =~ ,${id}@[^,]*:([0-9]+) ]]; then
    cport=${BASH_REMATCH[1]}
    until_true 30 port_free "$cport" || die 1 "controller port $cport is in use"
  elif [[ -s $dir/server.properties ]]; then
    cport=$(sed -n 's#^listeners=.*CONTROLLER://[^,]*:\([0-9]*\).*#\1#p' "$dir/server.properties" | tail -n 1)
  fi
  cport=${cport:-$((31000 + port % 1700))} # brokers that start together have nearby ports, and so do not collide
  while [[ $cport == "$port" ]] || ! port_free "$cport"; do cport=$((31000 + RANDOM % 1700)); done

  # Add the controller's listener if the caller's `listeners` omits it.
  local listeners=${given[listeners]:-}
  if [[ -z $listeners && $roles == *broker* ]]; then listeners=PLAINTEXT://127.0.0.1:$port; fi
  if [[ $roles == *controller* && $listeners != *CONTROLLER://* ]]; then
    listeners+=${listeners:+,}CONTROLLER://127.0.0.1:$cport
  fi
  unset 'given[listeners]'

  # In a properties file the last value wins, so the caller's properties come last.
  {
    cat <<END
node.id=$id
process.roles=$roles
controller.quorum.voters=$id@127.0.0.1:$cport
controller.listener.names=CONTROLLER
listeners=$listeners
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL
log.dirs=$dir/data
num.partitions=6
auto.create.topics.enable=false
group.initial.rebalance.delay.ms=0
# The internal topics have only one node, and are created faster with few partitions.
offsets.topic.replication.factor=1
offsets.topic.num.partitions=5
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=5
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=5
# Retention must never delete a test's records.
log.retention.ms=-1
log.retention.bytes=-1
# After kill -9, the controller readmits the broker only when its old session has expired (default: 9 s).
broker.heartbeat.interval.ms=400
broker.session.timeout.ms=2000
log.cleaner.dedupe.buffer.size=16777216
END
    if $has_zookeeper; then printf '%s\n' "zookeeper.connect=127.0.0.1:$cport" zookeeper.{connection,session}.timeout.ms=60000; fi
    for arg in "${!given[@]}"; do printf '%s=%s\n' "$arg" "${given[$arg]}"; done
  } >"$dir/server.properties"

  cat >"$dir/log4j2.properties" <<'END'
appender.out.type=Console
appender.out.name=out
appender.out.layout.type=PatternLayout
appender.out.layout.pattern=[%d] %p %m (%c)%n
rootLogger.level=WARN
rootLogger.appenderRef.out.ref=out
logger.started.name=kafka.server.KafkaRaftServer
logger.started.level=INFO
END

  local log=$dir/kafka.log
  local data=${given[log.dirs]:-$dir/data}
  local -a run=("$java")
  # shellcheck disable=SC2206 # these are lists of words
  run+=(${KAFKA_HEAP_OPTS:--Xms128m -Xmx512m -XX:+UseSerialGC})
  if [[ -z $old && -e $(classes) ]]; then run+=("-XX:SharedArchiveFile=$(classes)"); fi
  run+=("-Dlog4j2.configurationFile=$dir/log4j2.properties" -Djava.awt.headless=true -cp "$libs/*")

  # The log is appended to across starts, so read only the lines from this one.
  touch "$log"
  local seen; seen=$(stat -c %s "$log")
  added() { tail -c "+$((seen + 1))" "$log"; }
  # The second matching line gives the cause.
  complaint() { echo "$(added | grep -m 2 -E 'Exception|Error|ERROR|FATAL' | paste -sd ' ' | cut -c 1-400) (see $log)"; }

  if $has_zookeeper; then
    run+=("-Dlog4j.configuration=file:$dir/log4j.properties")
    printf 'log4j.%s\n' rootLogger=WARN,out logger.kafka.server.KafkaServer=INFO appender.out=org.apache.log4j.ConsoleAppender \
      appender.out.layout=org.apache.log4j.SimpleLayout >"$dir/log4j.properties"
    mkdir -p "$dir/zookeeper"
    printf '%s\n' "dataDir=$dir/zookeeper" clientPortAddress=127.0.0.1 "clientPort=$cport" admin.enableServer=false \
      >"$dir/zookeeper/server.properties"
    launch "$dir/zookeeper" "${run[@]}" org.apache.zookeeper.server.ZooKeeperServerMain
  elif [[ ! -e ${data%%,*}/meta.properties ]]; then
    local cluster=${KAFKA_CLUSTER_ID:-$(random_id)} first=__cluster_metadata-0/00000000000000000000-0000000000.checkpoint
    local usual=; if [[ -z $old${KAFKA_FORMAT_ARGS:-}${given[log.dirs]:-}${given[metadata.log.dir]:-} && $roles == broker,controller ]]; then usual=yes; fi
    if [[ -n $usual && -e $libs/formatted ]]; then
      mkdir -p "$data/${first%/*}"
      cp "$libs/formatted" "$data/$first"
      printf '%s\n' version=1 "cluster.id=$cluster" "node.id=$id" "directory.id=$(random_id)" >"$data/meta.properties"
    else
      # shellcheck disable=SC2086 # a list of words
      "${run[@]}" kafka.tools.StorageTool format --ignore-formatted -t "$cluster" -c "$dir/server.properties" \
        ${KAFKA_FORMAT_ARGS:-} </dev/null >>"$log" 2>&1 || die 1 "cannot format the storage: $(complaint)"
      seen=$(stat -c %s "$log")
      # Only the ids differ between formats, so a cached copy saves starting a JVM.
      if [[ -n $usual ]]; then cp "$data/$first" "$dir/formatted" && mv "$dir/formatted" "$libs/formatted"; fi
    fi
  fi

  launch "$dir" "${run[@]}" kafka.Kafka
  pid=$(<"$dir/kafka.pid")

  ready() { grep -qE 'Kafka Server started|KafkaServer id=[0-9]+\] started' <(added); }
  # shellcheck disable=SC2317 # until_true calls it
  # Check twice, because a process briefly has no command line during exec.
  settled() { ready || { is_gone "$pid" && sleep 0.2 && is_gone "$pid"; }; }
  # Startup takes seconds on an idle machine, but much longer on a busy one.
  until_true 240 settled || { stop "$dir" KILL; die 1 "not ready after 240 s, see $log"; }
  if ! ready; then
    stop "$dir" KILL
    die 1 "the broker exited: $(complaint)"
  fi
  echo "127.0.0.1:$port"
}

stop() {
  local signal=${2:-TERM} pid
  if (($# < 1)) || [[ $signal != TERM && $signal != KILL ]]; then usage; fi
  dir=$(realpath -m "$1")
  [[ -s $dir/kafka.pid ]] || return 0
  pid=$(<"$dir/kafka.pid")
  if is_ours "$pid"; then
    kill "-$signal" "$pid" 2>/dev/null || true
    kill -CONT "$pid" 2>/dev/null || true # a stopped process would never act on TERM
    # A broker that has lost its quorum can wait minutes for a controlled shutdown.
    until_true 30 is_gone "$pid" || { kill -KILL "$pid" 2>/dev/null; until_true 10 is_gone "$pid"; } ||
      die 1 "pid $pid did not exit"
  fi
  rm -f "$dir/kafka.pid"
  (stop "$dir/zookeeper" KILL)
}

tool() {
  local class
  case ${1:-} in
    topics) class=TopicCommand ;;
    acls) class=AclCommand ;;
    configs) class=ConfigCommand ;;
    transactions) class=TransactionsCommand ;;
    get-offsets) class=GetOffsetShell ;;
    console-consumer) class=consumer.ConsoleConsumer ;;
    *) usage ;;
  esac
  shift
  need_jars
  exec "$java" -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$libs/*" "org.apache.kafka.tools.$class" "$@"
}

case ${1:-} in
  fetch | start | stop | tool) "$@" ;;
  *) usage ;;
esac
