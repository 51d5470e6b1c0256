# Install the chart once, in the namespace of Rook's CephCluster. The guide is doc/rook.md.

# Required: a release's image, or one from tools/container/build, with its tag.
image: ""
imagePullPolicy: IfNotPresent
# As in a pod: [{name: SECRET}].
imagePullSecrets: []

# Required: the gateways' nodes, as in `kubectl get nodes`. A daemon's ID is its node's name up to the first dot.
nodes: []
# Required: the pools of the disks, as POOL or POOL/NAMESPACE. Include data pools and the pools of clones' parents.
pools: []

# Options of lusd (doc/options.md), such as {lus_portal: 192.0.2.0/24}. They override `ceph config set`.
# lus_peer_address defaults to the node's address in Kubernetes.
options: {}
# Ports on the nodes. The readiness probe uses the metrics port.
ports:
  metrics: 10009
  peers: 10010
# false withholds NET_ADMIN and NET_RAW, which only floating portals need.
floatingPortals: true
# The time for hosts to reconnect to a new pod before an upgrade stops the next one. `lus daemon ok-to-stop` wants 30 s.
minReadySeconds: 40
# Keep this above three times lus_drain_timeout.
terminationGracePeriodSeconds: 120
# Of each daemon (doc/sizing.md). At a memory limit the kernel kills the whole container, and a CPU limit stalls I/O.
# Without a CPU limit, a daemon starts threads for all cores of its node. Set options.lus_cores if it shares a large one.
resources:
  requests: {cpu: 500m, memory: 2Gi}
priorityClassName: system-node-critical
# Of all pods.
tolerations: []

# Set this for an external CephCluster. The monitors then come from the ConfigMap rook-ceph-mon-endpoints.
external: false
# Your Secret with the users' keys, if Rook cannot create users. Its entries are lus-admin, and lus.ID for each daemon.
# Empty: Rook creates the users from CephClients.
keySecret: ""

# spec.security.cephx of each CephClient. To rotate the keys: {keyRotationPolicy: KeyGeneration, keyGeneration: 2}.
cephx: {}

# `lus apply` after each `helm install` and `helm upgrade` (doc/spec.md).
spec:
  # Your ConfigMap, with the spec under the key lus.yaml. Empty: apply nothing.
  configMap: ""
  # Your Secret, whose keys the spec can name as secret files.
  secret: ""
  prune: false
  # The risks for `lus apply --confirm`.
  confirm: []
  # The job ends after this long. Keep it at or below Helm's --timeout.
  deadlineSeconds: 300

# `lus map backup`, into /backups of the pod lus-tools. The files contain the hosts' secrets.
backup:
  enabled: true
  schedule: "17 2 * * *"
  keep: 30
  # The directory on the node of lus-tools, which prefers the first of `nodes`.
  hostPath: /var/lib/lus/backups
  # Your PersistentVolumeClaim, instead of hostPath. Choose storage outside this Ceph cluster.
  claim: ""

monitoring:
  # A PodMonitor and a PrometheusRule for the Prometheus operator, and a ConfigMap for Grafana's dashboard sidecar.
  enabled: false
  # The labels by which your Prometheus selects these objects.
  labels: {}
