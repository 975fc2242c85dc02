package config

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// Server is the configuration of a member.
type Server struct {
	Version     int    `yaml:"version"`      // the version of this file's format
	TrustDomain string `yaml:"trust_domain"` // required; such as example.org
	// the member's name, unique in the cluster, part of its SPIFFE ID; fixed once it has data
	Name        string `yaml:"name"`
	DataDir     string `yaml:"data_dir"`     // holds all of the member's data; it must be private to the member (0700)
	Listen      string `yaml:"listen"`       // the one TLS port for members, agents and agentless pods
	Advertise   string `yaml:"advertise"`    // host:port by which the others reach it
	AdminSocket string `yaml:"admin_socket"` // for operators on this machine: root and the member's own user
	Health      string `yaml:"health"`       // host:port of /live, /ready and /metrics, plain HTTP
	// the absolute path of a file with more settings, of which every member has a copy. Sections merge, but no setting
	// may be in both files (docs/install/linux.md#share-settings-between-members). It is not meant for the chart
	SharedFile string `yaml:"shared_file" empty:"remove the line"`
	// IP addresses or CIDR ranges of load balancers and NAT gateways through which many clients reach this member;
	// their per-address limits are 16 times as high
	SharedAddresses []string `yaml:"shared_addresses"`
	// a file with the output of "countersign token create --server", or /dev/stdin; without it, and without data, the
	// member begins a new cluster, unless a member answers at one of cluster.peers
	JoinTokenFile string `yaml:"join_token_file"`
	// lifetime of X.509-SVIDs whose entry names none, 5s to 24h. If you raise it, also set max_staleness
	X509TTL time.Duration `yaml:"x509_ttl"`
	JWTTTL  time.Duration `yaml:"jwt_ttl"` // lifetime of JWT-SVIDs whose entry names none, 5s to 24h
	// the iss of JWT-SVIDs, if it cannot be oidc.issuer: any text of up to 255 bytes, for which no OIDC discovery is
	// served. It must be the same on every member
	JWTIssuer string `yaml:"jwt_issuer"`
	// give a workload's X.509-SVID without a common name a subject with the hash of its SPIFFE ID, for programs that
	// reject an empty subject. It should be the same on every member
	X509HashedSubject bool `yaml:"x509_hashed_subject"`
	// the longest lifetime of a new version of a secret, at least 1m; without it, a secret need not expire. It should
	// be the same on every member
	MaxSecretTTL time.Duration `yaml:"max_secret_ttl"`
	// how long the member issues without hearing from a leader; default: the value of x509_ttl
	MaxStaleness time.Duration `yaml:"max_staleness"`
	CA           CA            `yaml:"ca"`
	Seal         Seal          `yaml:"seal"`
	Admin        Admins        `yaml:"admin"`
	Cluster      Cluster       `yaml:"cluster"`
	Kubernetes   Kubernetes    `yaml:"kubernetes"`
	Audit        Audit         `yaml:"audit"`
	Backup       Backup        `yaml:"backup"`
	X509Pop      X509Pop       `yaml:"x509pop"`
	TPM          TPM           `yaml:"tpm"`
	Public       Public        `yaml:"public"`
	Federation   Federation    `yaml:"federation"`
	OIDC         OIDC          `yaml:"oidc"`
	VaultAPI     VaultAPI      `yaml:"vault_api"`
	ACMEServer   ACMEServer    `yaml:"acme_server"`
	Drafts       ServerDrafts  `yaml:"drafts"`
	Log          Log           `yaml:"log"`
	Traces       Traces        `yaml:"traces"`

	dir       string
	backupKey []byte
}

// Dir returns the absolute path of the directory that holds the member's file. It is empty unless LoadServer read it.
func (c *Server) Dir() string { return c.dir }

// WithBackupKey returns a copy of c in which a key that the user has given to a command stands in for backup.key.
func (c *Server) WithBackupKey(key []byte) *Server {
	with := *c
	with.Backup.Key, with.backupKey = "-", key
	return &with
}

// GivenBackupKey returns the key of WithBackupKey, or nil.
func (c *Server) GivenBackupKey() []byte { return c.backupKey }

// The values of ca.rotation.
const (
	RotationAuto   = "auto"
	RotationManual = "manual"
)

// CA sets how authorities are made. A change applies from the next rotation on.
type CA struct {
	TTL time.Duration `yaml:"ttl"` // lifetime of the authorities that the cluster makes for itself
	// ec-p256, ec-p384 or ml-dsa-65, for a new CA's X.509 authority. Later, bundle rotate --algorithm changes it
	Algorithm string `yaml:"algorithm"`
	// ES256, ES384 or ML-DSA-65, for a new CA's JWT authority; or RS256, which Azure needs, also for all later ones
	JWTAlgorithm string `yaml:"jwt_algorithm"`
	// URI of the x509 authority's key in a KMS or HSM that every member can use, such as pkcs11:..., named on every
	// member; empty: the cluster makes one and keeps it sealed
	Key string `yaml:"key"`
	// URIs of the authority's previous keys in the KMS or HSM; keep them until the rotation away from them has ended
	OldKeys []string `yaml:"old_keys"`
	// auto: prepare the next authority at half of the current one's lifetime, and activate it at five sixths; or manual
	Rotation string `yaml:"rotation"`
	// how long a rotation lets programs load a new root, and then their new SVIDs; raise it for slow reloads
	Settle time.Duration `yaml:"settle"`
	// constrain the CA certificates to the trust domain's URIs, for a root that another trust domain shares. Many
	// verifiers refuse all SVIDs then (docs/operate/upstream-ca.md). It must be the same on every member
	NameConstraint bool     `yaml:"name_constraint"`
	Upstream       Upstream `yaml:"upstream"`
}

// JWTKeyType returns the type of key that JWTAlgorithm stands for, or "" if that is invalid.
func (c *CA) JWTKeyType() identity.Algorithm {
	for _, alg := range append(identity.AuthorityAlgorithms(), identity.RSA2048) {
		if alg.JWT() == c.JWTAlgorithm {
			return alg
		}
	}
	return ""
}

// Seal configures the key that wraps the member's keyring on disk.
type Seal struct {
	Key     string   `yaml:"key"`      // URI of the seal key; default: kek in data_dir
	OldKeys []string `yaml:"old_keys"` // tried where key does not open the keyring, which is then wrapped under key
	Vault   *Vault   `yaml:"vault"`    // for transit: keys
}

// Admins lists the SPIFFE IDs that may administer the cluster, in addition to those that entries make admins
// (docs/reference/roles.md). It should be the same on every member, because each member applies its own list.
type Admins struct {
	// remote admins: a list of {id: SPIFFE-ID, role: reader, on-call, operator or security}, the same on every member
	IDs []AdminID `yaml:"ids"`
}

// AdminID gives a role to one SPIFFE ID.
type AdminID struct {
	ID   string `yaml:"id"`   // SPIFFE ID of the trust domain
	Role string `yaml:"role"` // reader, on-call, operator or security
}

// Cluster configures discovery, upgrades, and the removal of absent members and agents.
type Cluster struct {
	// host:port of some members, for the case that all addresses have changed since the last contact. They also
	// keep a first member that has lost its data from beginning a second cluster
	Peers []string `yaml:"peers"`
	// how long a member may be silent before it is removed: at least 1m, or never. A voter is removed only if three
	// voters remain
	RemoveDeadAfter time.Duration `yaml:"remove_dead_after"`
	// how long an agent may be absent before its record is deleted and it must attest again, at least 14d, or never.
	// A ban stays for ever. It must be the same on every member
	ForgetAgentsAfter time.Duration `yaml:"forget_agents_after"`
	// keep the feature level after an upgrade until countersign cluster finish-upgrade, instead of for seven days. One
	// member with it is enough. $COUNTERSIGN_HOLD_LEVEL=true also turns it on
	HoldLevel bool `yaml:"hold_level"`
}

// holdVariable turns on cluster.hold_level.
const holdVariable = "COUNTERSIGN_HOLD_LEVEL"

func holdFromEnvironment() (bool, error) {
	return strconv.ParseBool(cmp.Or(os.Getenv(holdVariable), "false"))
}

// RestoreNewest is the value of backup.restore that selects the newest backup.
const RestoreNewest = "newest"

// Backup configures scheduled snapshots of the cluster's state, made by this member.
type Backup struct {
	// a directory, or s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION; empty: none
	Dir   string        `yaml:"dir"`
	Every time.Duration `yaml:"every"` // how often a backup is made, 1m to 365d
	Keep  int           `yaml:"keep"`  // how many scheduled backups are kept
	// URI of the key of this member's backups; empty: the cluster's backup key, or seal.key while the cluster has none
	Key string `yaml:"key"`
	// newest, or the name of a file in dir: a pod of kubernetes.stateful_set that would begin a new cluster restores
	// the lost one from this backup instead
	Restore string `yaml:"restore"`
	// for a bucket: a file with aws_access_key_id and aws_secret_access_key below [default], 0600; empty: as other
	// clients of S3 find them, by AWS_ACCESS_KEY_ID and so on
	CredentialsFile string `yaml:"credentials_file"`
	// PEM certificates that vouch for the bucket's endpoint; default: the system's
	CAFile string `yaml:"ca_file"`
}

// X509Pop lets agents attest with certificates of an existing PKI.
type X509Pop struct {
	// PEM certificates of the PKI by which agents may attest; empty: none may. Each machine needs a common name of its
	// own, because a ban applies to that name
	CAFile string `yaml:"ca_file"`
	// if set, the certificate's common name is the agent's node in this cluster
	KubeCluster string `yaml:"kube_cluster"`
}

// TPM lets agents attest with the endorsement key of a TPM 2.0 (docs/previews/instances-and-tpms.md). If both
// files are set, a key must pass both.
type TPM struct {
	// a file with a line for each machine that may attest: the output of "countersign-agent tpm-key", and optionally a
	// name. It is read again when it changes
	KeysFile string `yaml:"keys_file"`
	// PEM certificates, with intermediates, of which one must have signed the TPM's endorsement certificate
	CAFile string `yaml:"ca_file"`
	// allows ca_file without keys_file. Never set it for a manufacturer's CA, which signs everybody's TPMs
	PrivateCA bool `yaml:"private_ca"`
}

func (c TPM) validate(f *faults) {
	if c.KeysFile != "" {
		f.absolute("tpm.keys_file", c.KeysFile)
	}
	switch {
	case c.CAFile == "" && c.PrivateCA:
		f.add("tpm.private_ca requires tpm.ca_file")
	case c.CAFile != "" && c.KeysFile == "" && !c.PrivateCA:
		f.add("tpm.ca_file alone admits every TPM that this CA has certified. With a manufacturer's CA, that " +
			"includes other people's machines. List your machines in tpm.keys_file, or set tpm.private_ca if the CA " +
			"certifies only your own")
	}
}

func (c *Server) complete() {
	host, _ := os.Hostname()
	def(&c.Name, strings.ToLower(host))
	def(&c.DataDir, DefaultDataDir)
	def(&c.Listen, "0.0.0.0:"+DefaultPort)
	c.Kubernetes.complete()
	def(&c.Advertise, c.Kubernetes.advertised(c.Name, c.Listen))
	if c.Advertise == "" {
		if h, p, err := net.SplitHostPort(c.Listen); err == nil {
			if ip := net.ParseIP(h); h == "" || ip != nil && ip.IsUnspecified() {
				h = host
			}
			c.Advertise = net.JoinHostPort(h, p)
		}
	}
	def(&c.AdminSocket, DefaultAdminSocket)
	def(&c.Health, "127.0.0.1:8080")
	defDuration(&c.X509TTL, identity.DefaultX509TTL)
	defDuration(&c.JWTTTL, identity.DefaultJWTTL)
	defDuration(&c.MaxStaleness, c.X509TTL)
	defDuration(&c.CA.TTL, 365*24*time.Hour)
	def(&c.CA.Algorithm, string(identity.P256))
	def(&c.CA.JWTAlgorithm, "ES256")
	def(&c.CA.Rotation, RotationAuto)
	defDuration(&c.CA.Settle, 5*time.Second)
	def(&c.Seal.Key, "file:"+path.Join(c.DataDir, "kek"))
	defDuration(&c.Cluster.RemoveDeadAfter, 24*time.Hour)
	defDuration(&c.Cluster.ForgetAgentsAfter, 90*24*time.Hour)
	if hold, err := holdFromEnvironment(); err == nil && hold {
		c.Cluster.HoldLevel = true
	}
	c.Seal.Vault.complete()
	if v := c.CA.Upstream.Vault; v != nil {
		v.complete()
		def(&v.PKI, "pki")
	}
	if u := c.CA.Upstream.Countersign; u != nil {
		def(&u.Socket, DefaultAgentSocket)
	}
	c.Audit.complete(c.DataDir)
	defDuration(&c.Backup.Every, 24*time.Hour)
	if c.Backup.Keep == 0 {
		c.Backup.Keep = 7
	}
	c.OIDC.complete(&c.Public)
	c.Public.complete(c.Advertise)
	c.VaultAPI.complete(c.TrustDomain)
	c.ACMEServer.complete()
	defDuration(&c.Federation.RefreshHint, identity.DefaultRefreshHint)
	c.Log.complete()
}

// Check reports every fault of a member's values, joined.
func (c *Server) Check() error { return c.check().err() }

func (c *Server) check() *faults {
	var f faults
	f.version(c.Version)
	f.trustDomain(c.TrustDomain, true)
	if err := spiffeid.ValidatePathSegment(c.Name); err != nil {
		f.value("name %q cannot be used in the member's SPIFFE ID: %v", c.Name, err)
	}
	f.absolute("data_dir", c.DataDir)
	f.absolute("admin_socket", c.AdminSocket)
	f.address("listen", c.Listen)
	f.address("advertise", c.Advertise)
	if h, _, err := net.SplitHostPort(c.Advertise); err == nil {
		if ip := net.ParseIP(h); ip != nil && ip.IsUnspecified() {
			f.add("advertise %q is a wildcard address. Use an address at which other members and agents can reach "+
				"this member", c.Advertise)
		}
	}
	f.address("health", c.Health)
	for i, a := range c.SharedAddresses {
		if !parsePrefix(a).IsValid() {
			f.add("shared_addresses[%d] %q: expected an IP address or a CIDR range, such as 10.0.0.0/24", i, a)
		}
	}
	f.ttl("x509_ttl", c.X509TTL, identity.MinTTL, identity.MaxX509TTL)
	f.ttl("jwt_ttl", c.JWTTTL, identity.MinTTL, identity.MaxJWTTL)
	f.ttl("max_staleness", c.MaxStaleness, time.Second, 7*24*time.Hour)
	f.ttl("ca.settle", c.CA.Settle, 5*time.Second, 10*time.Minute)
	f.ttl("ca.ttl", c.CA.TTL, time.Hour, 10*365*24*time.Hour)
	if alg := identity.Algorithm(c.CA.Algorithm); !slices.Contains(identity.AuthorityAlgorithms(), alg) {
		f.value("ca.algorithm %q: expected ec-p256, ec-p384 or ml-dsa-65", c.CA.Algorithm)
	} else if alg.PostQuantum() && c.CA.Key != "" {
		f.add("ca.algorithm is %s, but a key in a KMS or HSM (ca.key) must be ec-p256 or ec-p384", alg)
	}
	if c.CA.JWTKeyType() == "" {
		f.value("ca.jwt_algorithm %q: expected ES256, ES384, ML-DSA-65 or RS256", c.CA.JWTAlgorithm)
	}
	c.CA.Upstream.validate(&f, c.CA.Key)
	c.Admin.validate(&f, c.TrustDomain)
	if c.CA.Rotation != RotationAuto && c.CA.Rotation != RotationManual {
		f.value("ca.rotation %q: expected auto or manual", c.CA.Rotation)
	}
	for i, uri := range c.CA.OldKeys {
		f.uri(fmt.Sprintf("ca.old_keys[%d]", i), uri)
	}
	if len(c.CA.OldKeys) > 0 && c.CA.Key == "" {
		f.add("ca.old_keys requires ca.key. Set ca.key to the key that you are rotating to")
	}
	if d := c.MaxSecretTTL; d != 0 && d < time.Minute {
		f.add("max_secret_ttl is %s, but must be at least 1m. To allow any lifetime, remove the line", typed.Format(d))
	}
	c.Seal.validate(&f)
	for _, p := range c.Cluster.Peers {
		f.address("cluster.peers", p)
	}
	if _, err := holdFromEnvironment(); err != nil {
		f.add("$%s is %.40q: expected true or false", holdVariable, os.Getenv(holdVariable))
	}
	if d := c.Cluster.RemoveDeadAfter; d > 0 && d < time.Minute {
		f.add("cluster.remove_dead_after is %s, but must be at least 1m, or \"never\"", typed.Format(d))
	}
	if d := c.Cluster.ForgetAgentsAfter; d > 0 && d < 14*24*time.Hour {
		f.add("cluster.forget_agents_after is %s, but must be at least 14d (336h), or \"never\", so that a long "+
			"outage of the cluster does not delete agents", typed.Format(d))
	}
	c.Kubernetes.validate(&f, c.Name, c.JoinTokenFile)
	c.Audit.validate(&f)
	if IsBucket(c.Backup.Dir) {
		if _, err := ParseBucket(c.Backup.Dir); err != nil {
			f.add("backup.dir: %v", err)
		}
	} else if c.Backup.Dir != "" {
		f.absolute("backup.dir", c.Backup.Dir)
	}
	for field, path := range map[string]string{
		"backup.credentials_file": c.Backup.CredentialsFile, "backup.ca_file": c.Backup.CAFile,
	} {
		if path != "" {
			f.absolute(field, path)
		}
	}
	if c.Backup.Dir != "" {
		f.ttl("backup.every", c.Backup.Every, time.Minute, 365*24*time.Hour)
	}
	if c.Backup.Keep < 1 || c.Backup.Keep > 10000 {
		f.add("backup.keep is %d, but must be from 1 to 10000", c.Backup.Keep)
	}
	if c.Backup.Key != "" {
		f.uri("backup.key", c.Backup.Key)
	}
	switch r := c.Backup.Restore; {
	case r == "":
	case c.Backup.Dir == "" || !c.Kubernetes.Forms():
		f.add("backup.restore requires kubernetes.stateful_set and backup.dir. To restore outside a StatefulSet, " +
			"run: `countersign backup restore FILE`")
	case r != path.Base(r) || strings.HasPrefix(r, "."):
		f.add("backup.restore %q: expected \"newest\", or the name of a file in backup.dir", r)
	}
	if c.X509Pop.CAFile == "" && c.X509Pop.KubeCluster != "" {
		f.add("x509pop.kube_cluster requires x509pop.ca_file")
	}
	c.TPM.validate(&f)
	c.Public.validate(&f)
	c.OIDC.validate(&f)
	c.validateJWTIssuer(&f)
	c.VaultAPI.validate(&f)
	c.ACMEServer.validate(&f)
	f.ttl("federation.refresh_hint", c.Federation.RefreshHint, time.Second, 24*time.Hour)
	if c.Federation.WebCAFile != "" {
		f.absolute("federation.web_ca_file", c.Federation.WebCAFile)
	}
	f.log(c.Log)
	c.Traces.validate(&f)
	return &f
}

// SharedPrefixes returns shared_addresses as ranges. The configuration must have passed Check.
func (c *Server) SharedPrefixes() (out []netip.Prefix) {
	for _, a := range c.SharedAddresses {
		out = append(out, parsePrefix(a))
	}
	return out
}

// parsePrefix reads an address or a range. For any other text the result is not valid.
func parsePrefix(text string) netip.Prefix {
	if a, err := netip.ParseAddr(text); err == nil {
		return netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen())
	}
	p, _ := netip.ParsePrefix(text)
	if p.Addr().Is4In6() {
		return netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
	}
	return p
}

// uri checks a key's URI. It must contain no secret, because it is stored in the clear next to the wrapped data.
func (f *faults) uri(field, uri string) {
	scheme, rest, ok := strings.Cut(uri, ":")
	switch {
	case !ok || scheme == "" || rest == "":
		f.add("%s %q: expected the URI of a key, such as file:/etc/countersign/kek or pkcs11:token=...", field, uri)
	case scheme == "file" && !path.IsAbs(rest):
		f.add("%s %q: the path must be absolute", field, uri)
	case strings.Contains(uri, "pin-value="):
		f.add("%s must not contain a PIN. Put the PIN in a file with mode 0600, and use pin-source=/path in the URI",
			field)
	}
}

func (a *Admins) validate(f *faults, trustDomain string) {
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	seen := map[string]bool{}
	for _, x := range a.IDs {
		if err == nil {
			if _, err := identity.ParseWorkloadID(td, x.ID); err != nil {
				f.add("admin.ids: %v", err)
			}
		}
		if _, err := identity.ParseAdminRole(x.Role); err != nil {
			f.add("admin.ids: %s: %v", x.ID, err)
		}
		if seen[x.ID] {
			f.add("admin.ids: %s is listed twice", x.ID)
		}
		seen[x.ID] = true
	}
}

func (s *Seal) validate(f *faults) {
	f.uri("seal.key", s.Key)
	for _, k := range s.OldKeys {
		f.uri("seal.old_keys", k)
	}
	if s.Vault != nil {
		s.Vault.validate(f, "seal.vault")
	}
}
