apiVersion: kafka.strimzi.io/v1beta2
kind: KafkaConnect
metadata:
  name: connect
  annotations:
    strimzi.io/use-connector-resources: "true"
spec:
  bootstrapServers: kafka-bootstrap:9092
  config:
    group.id: connect
    key.converter: org.apache.kafka.connect.storage.StringConverter
    value.converter: org.apache.kafka.connect.json.JsonConverter
    value.converter.schemas.enable: false
---
apiVersion: kafka.strimzi.io/v1beta2
kind: KafkaConnector
metadata:
  name: acme
  labels:
    strimzi.io/cluster: connect
spec:
  class: io.debezium.connector.postgresql.PostgresConnector
  tasksMax: 1
  config:
    database.hostname: @PG_HOST@
    database.port: @PG_PORT@
    database.user: postgres
    database.password: ${secrets:acme/postgres:password}
    database.dbname: acme
    plugin.name: pgoutput
    slot.name: acme
    publication.autocreate.mode: filtered
    topic.prefix: acme
    table.include.list: public.event_publication
    tombstones.on.delete: false
    transforms: outbox
    transforms.outbox.type: io.debezium.transforms.outbox.EventRouter
    transforms.outbox.table.field.event.key: listener_id
    transforms.outbox.table.field.event.payload: serialized_event
    transforms.outbox.table.expand.json.payload: true
    transforms.outbox.route.by.field: event_type
    transforms.outbox.route.topic.regex: .*\.([A-Za-z]+)(\$.*)?
    transforms.outbox.route.topic.replacement: acme.$1
    transforms.outbox.table.fields.additional.placement: "event_type:header:__TypeId__,publication_date:header:occurred"
