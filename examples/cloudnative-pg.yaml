# See "CloudNativePG" in docs/cluster-managers.md.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata:
  name: shop
spec:
  instances: 3
  storage:
    size: 100Gi
  bootstrap:
    initdb: { database: shop, owner: shop_owner }
  managed:
    roles:
      - { name: shop_owner, login: true, replication: true }
      - { name: tailer, login: true, replication: true, passwordSecret: { name: tailer } }
  replicationSlots:
    highAvailability:
      synchronizeLogicalDecoding: true
  postgresql:
    synchronous: { method: any, number: 1 }
    parameters:
      hot_standby_feedback: "on"
      sync_replication_slots: "on"
      max_slot_wal_keep_size: 50GB
