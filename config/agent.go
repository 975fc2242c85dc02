package config

import (
	"crypto/sha256"
	"encoding/hex"
	"os"
	"path"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// Agent is the configuration of a node agent.
type Agent struct {
	Version     int    `yaml:"version"`      // the version of this file's format
	TrustDomain string `yaml:"trust_domain"` // required, except with a join token
	// host:port of at least one member; the agent learns the others. A join token includes the addresses
	Servers []string `yaml:"servers"`
	// sha256:HEX of the CA's public key, from "countersign bundle show". A join token includes the pin
	CAPin string `yaml:"ca_pin"`
	// instead of ca_pin: a file with the trust domain's X.509 authorities (PEM) or its bundle (SPIFFE JSON), read again
	// at each first contact
	BundleFile string `yaml:"bundle_file"`

	Attest AgentAttest `yaml:"attest"`
	Socket string      `yaml:"socket"` // the Workload API
	// further paths of the Workload API, such as those of SPIRE's agent; each is taken once nobody else listens there
	MoreSockets []string `yaml:"more_sockets"`
	// keeps live SVIDs across a restart; it must be on tmpfs; "none" switches it off
	StateDir string `yaml:"state_dir"`
	// keeps the members and roots across a reboot and, with a join token or a cloud, the persistent key by which the
	// agent is admitted again (docs/reference/threat-model.md). With x509pop or a TPM it holds no key, and its default
	// name is agent-HASH.json, where HASH depends on socket. It must be on a disk and not shared with another agent;
	// "none" switches it off; default: agent.key in systemd's $STATE_DIRECTORY, or else in /var/lib/countersign-agent
	KeyFile  string        `yaml:"key_file"`
	Health   string        `yaml:"health"`   // host:port of /live, /ready and /metrics, plain HTTP
	KeyType  string        `yaml:"key_type"` // of workloads' keys: ec-p256, ec-p384, ed25519, rsa-2048 or ml-dsa-65
	Workload AgentWorkload `yaml:"workload"`
	CSI      *AgentCSI     `yaml:"csi"`
	Drafts   AgentDrafts   `yaml:"drafts"`
	Log      Log           `yaml:"log"`
	Traces   Traces        `yaml:"traces"`
	// serve Envoy's SDS also to clients that do not send the metadata workload.spiffe.io
	// (docs/reference/threat-model.md); "countersign init agent" and "helm install" set it
	SDSWithoutHeader bool `yaml:"sds_without_header"`
	// add a workload's federated roots to the SDS secret ROOTCA, for Istio
	SDSFederatedROOTCA bool `yaml:"sds_federated_rootca"`
}

// AgentAttest is how the agent proves its node: exactly one kind.
type AgentAttest struct {
	// a file with the output of "countersign token create --agent", or /dev/stdin
	JoinTokenFile string      `yaml:"join_token_file"`
	Kube          *AgentKube  `yaml:"kube"`
	X509Pop       *AgentCerts `yaml:"x509pop"`
	Cloud         *AgentCloud `yaml:"cloud"`
	TPM           *AgentTPM   `yaml:"tpm"`
}

type attestChoice struct {
	setting, evidence string
	chosen            bool
}

// choices has a row for each field.
func (a AgentAttest) choices() []attestChoice {
	return []attestChoice{
		{"join_token_file", "a join token", a.JoinTokenFile != ""},
		{"kube", "its pod's token", a.Kube != nil},
		{"x509pop", "a certificate", a.X509Pop != nil},
		{"cloud", "its cloud's token", a.Cloud != nil},
		{"tpm", "its TPM", a.TPM != nil},
	}
}

// Evidence says in words what the agent attests by. It is empty if no kind is set.
func (a AgentAttest) Evidence() string {
	for _, choice := range a.choices() {
		if choice.chosen {
			return choice.evidence
		}
	}
	return ""
}

// AgentKube attests with the agent pod's own service account token.
type AgentKube struct {
	Cluster   string `yaml:"cluster"`    // the name given to "countersign kube add"
	TokenPath string `yaml:"token_path"` // the path of the agent pod's own token
}

// AgentCerts attests with a certificate and proof of its key.
type AgentCerts struct {
	CertFile string `yaml:"cert_file"` // PEM, leaf first
	KeyFile  string `yaml:"key_file"`  // PEM, 0600
}

// AgentCloud attests with the token that a cloud gives to its virtual machines (docs/previews/instances-and-tpms.md).
type AgentCloud struct {
	Platform string `yaml:"platform"` // aws, gcp or azure
	// the audience of the provider; for azure you must set https://management.azure.com/; default: countersign
	Audience string `yaml:"audience"`
}

// AgentTPM attests with the endorsement key of a TPM 2.0 (docs/previews/instances-and-tpms.md).
type AgentTPM struct {
	Device string `yaml:"device"` // the TPM's device, or the Unix socket of swtpm; default: /dev/tpmrm0
}

// DefaultTPMDevice is the kernel's resource manager for the first TPM.
const DefaultTPMDevice = "/dev/tpmrm0"

func (c *AgentCloud) validate(f *faults, keyFile string) {
	switch c.Platform {
	case "aws", "gcp":
	case "azure":
		if c.Audience == "" {
			f.add("attest.cloud.audience is missing. For Azure, set it to https://management.azure.com/, but first " +
				"read in docs/previews/instances-and-tpms.md what access a token with that audience grants")
		}
	default:
		f.value("attest.cloud.platform %q: expected aws, gcp or azure", c.Platform)
	}
	if keyFile == "none" {
		f.add("key_file cannot be \"none\" with attest.cloud, because the key distinguishes the agent from other " +
			"processes on the instance. Set it to a file path")
	} else {
		f.absolute("key_file", keyFile)
	}
}

// AgentWorkload configures how the agent identifies callers.
type AgentWorkload struct {
	TokenPath string `yaml:"token_path"` // the path of a pod's token, as the pod sees it
	SHA256    bool   `yaml:"sha256"`     // also hash each caller's binary (unix:sha256)
	Systemd   bool   `yaml:"systemd"`    // also report each caller's systemd unit (systemd:unit)
	// also report each caller's supplementary groups (unix:supplementary_gid, unix:supplementary_group)
	SupplementaryGroups bool `yaml:"supplementary_groups"`
	// on the shared socket, tell a pod's containers apart (k8s:container-name, k8s:container-image)
	PodContainers bool         `yaml:"pod_containers"`
	Docker        *AgentDocker `yaml:"docker"`
}

// AgentDocker is the container engine that gives the docker: selectors: its presence turns them on.
type AgentDocker struct {
	// the API socket of root's Docker or Podman, such as /run/docker.sock or /run/podman/podman.sock
	Socket string   `yaml:"socket"`
	Labels []string `yaml:"labels"` // the keys of the labels to report (docker:label), at most 32; empty: none
}

func (d *AgentDocker) validate(f *faults) {
	if d.Socket == "" {
		f.add("workload.docker.socket is missing. Set it to the container engine's socket, such as /run/docker.sock " +
			"or /run/podman/podman.sock")
	} else {
		f.absolute("workload.docker.socket", d.Socket)
	}
	if len(d.Labels) > identity.MaxDockerLabels {
		f.add("workload.docker.labels has %d keys, but the limit is %d", len(d.Labels), identity.MaxDockerLabels)
	}
	for _, key := range d.Labels {
		// With a colon in a key, two different labels could give the same selector.
		if key == "" || strings.ContainsAny(key, ":=* ") {
			f.add("workload.docker.labels: %q must be a label key only, without a value, colons, spaces or wildcards",
				key)
		}
	}
}

// AgentCSI is the CSI driver for pods' volumes: its presence turns it on. It needs root, CAP_SYS_ADMIN, and both
// folders of the kubelet under the paths that they have on the host.
type AgentCSI struct {
	// the driver's socket, for the kubelet; it needs its own directory
	Socket          string `yaml:"socket"`
	RegistrationDir string `yaml:"registration_dir"` // where the kubelet looks for drivers
	KubeletDir      string `yaml:"kubelet_dir"`      // the kubelet's --root-dir
	// holds one directory for each volume; it must be on tmpfs, have a path of at most 55 bytes, and hold nothing else
	Dir      string `yaml:"dir"`
	Node     string `yaml:"node"`     // the node's name; default: the environment variable NODE_NAME
	Audience string `yaml:"audience"` // the audience of the pods' tokens, as in tokenRequests of the CSIDriver object
	// also serve the volumes of csi.spiffe.io, once SPIRE's driver has left the node (docs/migrate/from-spire.md)
	SPIRE bool `yaml:"spire"`
}

func (c *AgentCSI) complete() {
	def(&c.Socket, DefaultKubeletDir+"/plugins/csi.countersign.io/csi.sock")
	def(&c.RegistrationDir, DefaultKubeletDir+"/plugins_registry")
	def(&c.KubeletDir, DefaultKubeletDir)
	def(&c.Dir, DefaultCSIDir)
	def(&c.Node, os.Getenv("NODE_NAME"))
	def(&c.Audience, DefaultAudience)
}

func (c *AgentCSI) validate(f *faults) {
	f.absolute("csi.socket", c.Socket)
	f.absolute("csi.registration_dir", c.RegistrationDir)
	f.absolute("csi.kubelet_dir", c.KubeletDir)
	f.absolute("csi.dir", c.Dir)
	if c.Node == "" {
		f.add("csi.node is missing. Set it, or the environment variable NODE_NAME, to the name of this Kubernetes node")
	}
}

// defaultKeyFile returns a path in the service's state folder: a unit with StateDirectory= has a folder that its user
// can write.
func defaultKeyFile(name string) string {
	dir, _, _ := strings.Cut(os.Getenv("STATE_DIRECTORY"), ":")
	if dir == "" {
		dir = DefaultAgentDataDir
	}
	return path.Join(dir, name)
}

func (c *Agent) complete() {
	def(&c.Socket, DefaultAgentSocket)
	def(&c.StateDir, DefaultStateDir)
	if c.Attest.JoinTokenFile != "" || c.Attest.Cloud != nil {
		def(&c.KeyFile, defaultKeyFile("agent.key"))
	}
	if c.Attest.X509Pop != nil || c.Attest.TPM != nil {
		// Several such agents may run on one host without setting key_file, but each has its own socket.
		socket := sha256.Sum256([]byte(path.Clean(c.Socket)))
		def(&c.KeyFile, defaultKeyFile("agent-"+hex.EncodeToString(socket[:4])+".json"))
	}
	if cloud := c.Attest.Cloud; cloud != nil && cloud.Platform != "azure" {
		def(&cloud.Audience, DefaultAudience)
	}
	if c.Attest.TPM != nil {
		def(&c.Attest.TPM.Device, DefaultTPMDevice)
	}
	def(&c.Health, "127.0.0.1:8081")
	def(&c.KeyType, "ec-p256")
	def(&c.Workload.TokenPath, DefaultTokenPath)
	if c.Attest.Kube != nil {
		def(&c.Attest.Kube.TokenPath, DefaultTokenPath)
	}
	if c.CSI != nil {
		c.CSI.complete()
	}
	c.Log.complete()
}

// Check reports every fault of an agent's values, joined.
func (c *Agent) Check() error { return c.check().err() }

func (c *Agent) check() *faults {
	var f faults
	f.version(c.Version)
	join := c.Attest.JoinTokenFile != ""
	kinds, settings := 0, []string{}
	for _, choice := range c.Attest.choices() {
		settings = append(settings, choice.setting)
		if choice.chosen {
			kinds++
		}
	}
	if kinds != 1 {
		f.add("attest: set exactly one of %s (%d are set)", strings.Join(settings, ", "), kinds)
	}
	// Without a kind it is open whether a join token will bring the trust domain, the members and the pin.
	join = join || kinds == 0
	f.trustDomain(c.TrustDomain, !join)
	if k := c.Attest.Kube; k != nil && k.Cluster == "" {
		f.add("attest.kube.cluster is missing. Set it to the name under which the Kubernetes cluster was registered " +
			"with \"countersign kube add NAME\"")
	}
	if x := c.Attest.X509Pop; x != nil && (x.CertFile == "" || x.KeyFile == "") {
		f.add("attest.x509pop: cert_file and key_file are both needed")
	}
	if c.Attest.TPM != nil {
		f.absolute("attest.tpm.device", c.Attest.TPM.Device)
	}
	if !join && len(c.Servers) == 0 {
		f.add("servers is empty. Add the host:port of at least one member of the CA cluster")
	}
	for _, s := range c.Servers {
		f.address("servers", s)
	}
	switch {
	case !join && c.CAPin == "" && c.BundleFile == "":
		f.add("ca_pin is missing. Set it to the CA pin (the root key's fingerprint) that \"countersign bundle show\" " +
			"prints, or set bundle_file to a file with the trust bundle")
	case c.BundleFile != "" && c.CAPin != "":
		f.add("ca_pin and bundle_file cannot both be set. Remove one of them")
	case c.BundleFile != "" && join && kinds == 1:
		f.add("bundle_file cannot be used with a join token, because the token already identifies the CA to trust. " +
			"Remove bundle_file")
	case c.BundleFile != "":
		f.absolute("bundle_file", c.BundleFile)
	}
	f.absolute("socket", c.Socket)
	for _, socket := range c.MoreSockets {
		f.absolute("more_sockets", socket)
	}
	if c.StateDir != "none" {
		f.absolute("state_dir", c.StateDir)
	}
	switch {
	case c.Attest.Cloud != nil:
		c.Attest.Cloud.validate(&f, c.KeyFile)
	case c.KeyFile == "none", kinds != 1, !join && c.KeyFile == "":
	case c.Attest.Kube != nil:
		f.add("key_file is not used by agents that attest with a Kubernetes token. Remove the setting")
	case c.Attest.X509Pop != nil && c.KeyFile == c.Attest.X509Pop.KeyFile:
		f.add("key_file names the machine's private key, which belongs only in attest.x509pop.key_file. Remove the " +
			"top-level setting")
	default:
		f.absolute("key_file", c.KeyFile)
	}
	f.address("health", c.Health)
	if all := identity.WorkloadAlgorithms(); !slices.Contains(all, c.KeyType) {
		f.value("key_type %q: expected one of %s", c.KeyType, strings.Join(all, ", "))
	}
	f.absolute("workload.token_path", c.Workload.TokenPath)
	if c.Workload.Docker != nil {
		c.Workload.Docker.validate(&f)
	}
	if c.CSI != nil {
		c.CSI.validate(&f)
	}
	if c.Drafts.Broker != nil {
		c.Drafts.Broker.validate(&f, c)
	}
	f.log(c.Log)
	c.Traces.validate(&f)
	return &f
}
