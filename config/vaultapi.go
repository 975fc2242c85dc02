package config

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"
)

// VaultAPI is the HTTPS port on which clients of Vault and OpenBao read secrets. Its lists and maps are pointers, so
// that the type stays comparable.
type VaultAPI struct {
	Listen   string `yaml:"listen"`    // host:port for clients of Vault and OpenBao, such as :8200; empty: none
	CertFile string `yaml:"cert_file"` // PEM, leaf first, for the name that clients dial; read again when it changes
	KeyFile  string `yaml:"key_file"`  // PEM
	// the one audience that JWT-SVIDs must have here, the same on every member; default: vault.TRUST_DOMAIN
	Audience string `yaml:"audience"`
	// the longest life of a token that a login returns, 5s to 24h; default: 15m
	TokenTTL time.Duration `yaml:"token_ttl"`
	// the age up to which a renewal gives a token another token_ttl, at most 8784h; default: the value of token_ttl,
	// so tokens are not renewable
	TokenMaxTTL time.Duration `yaml:"token_max_ttl"`
	// the path at which clients read secrets, such as kv; default: `secret`, unless kv_mounts is set
	KVMount string `yaml:"kv_mount"`
	// several such paths in place of kv_mount, each with the prefix of the secrets that it serves, such as
	// `{secret: apps/, infra: infra/}`
	KVMounts *map[string]string `yaml:"kv_mounts"`
	// the path at which clients get database logins; default: database
	DatabaseMount string `yaml:"database_mount"`
	// the path at which clients use transit keys; default: transit
	TransitMount string `yaml:"transit_mount"`
	// preview: further audiences that tokens may have at this port, by Kubernetes cluster, such as `{west: [vault]}`
	KubeAudiences *map[string][]string `yaml:"kube_audiences"`
	// preview: the Kubernetes clusters whose tokens need not name a pod at this port, if they last at most an hour
	KubeAccountTokens *[]string `yaml:"kube_account_tokens"`
	// preview: the identity providers whose workloads may log in at this port with their own tokens
	Providers *[]string `yaml:"providers"`
}

// AudienceIn also answers for a member without the port, which signs JWT-SVIDs for the ports of the others.
func (v *VaultAPI) AudienceIn(trustDomain string) string {
	audience := v.Audience
	def(&audience, "vault."+trustDomain)
	return audience
}

func (v *VaultAPI) complete(trustDomain string) {
	if v.Listen != "" {
		v.Audience = v.AudienceIn(trustDomain)
		defDuration(&v.TokenTTL, 15*time.Minute)
		if len(orZero(v.KVMounts)) == 0 {
			def(&v.KVMount, "secret")
		}
		def(&v.DatabaseMount, "database")
		def(&v.TransitMount, "transit")
	}
}

func (v *VaultAPI) validate(f *faults) {
	if v.Listen == "" {
		if *v != (VaultAPI{}) {
			f.add("vault_api has settings, but vault_api.listen is missing")
		}
		return
	}
	f.listenAddress("vault_api.listen", v.Listen)
	if v.CertFile == "" || v.KeyFile == "" {
		f.add("vault_api.listen needs vault_api.cert_file and vault_api.key_file, because Vault clients verify a " +
			"host name and the member's SVID has none")
	} else {
		f.absolute("vault_api.cert_file", v.CertFile)
		f.absolute("vault_api.key_file", v.KeyFile)
	}
	if v.Audience != "" && !isAudience(v.Audience) {
		f.add("vault_api.audience %q: expected at most 255 printable ASCII characters without spaces", v.Audience)
	}
	f.ttl("vault_api.token_ttl", v.TokenTTL, 5*time.Second, 24*time.Hour)
	if v.TokenMaxTTL != 0 {
		f.ttl("vault_api.token_max_ttl", v.TokenMaxTTL, v.TokenTTL, 366*24*time.Hour)
	}
	v.validateMounts(f)
	v.validatePrefixes(f)
	v.validateLogins(f)
}

func (v *VaultAPI) validateMounts(f *faults) {
	taken := []string{"sys/", "auth/"}
	take := func(setting, mount string) {
		path := strings.TrimSuffix(mount, "/") + "/"
		if !mountPattern.MatchString(path) {
			f.add("vault_api.%s %q: expected a path such as kv or team/kv", setting, mount)
		}
		for _, other := range taken {
			if prefixesOverlap(path, other) {
				f.add("vault_api.%s %q overlaps %s. Choose another path", setting, mount, other)
			}
		}
		taken = append(taken, path)
	}

	mounts := slices.Sorted(maps.Keys(orZero(v.KVMounts)))
	if len(mounts) > 0 && v.KVMount != "" {
		f.add("vault_api.kv_mount and vault_api.kv_mounts are both set. Remove kv_mount, and list every KV mount " +
			"in kv_mounts")
		return
	}
	for _, mount := range mounts {
		take("kv_mounts", mount)
	}
	for _, m := range [][2]string{{"kv", v.KVMount}, {"database", v.DatabaseMount}, {"transit", v.TransitMount}} {
		if m[1] != "" {
			take(m[0]+"_mount", m[1])
		}
	}
}

func (v *VaultAPI) validatePrefixes(f *faults) {
	prefixes := orZero(v.KVMounts)
	var earlier []string
	for _, mount := range slices.Sorted(maps.Keys(prefixes)) {
		prefix := prefixes[mount]
		if prefix != "/" && !mountPattern.MatchString(prefix) {
			f.add("vault_api.kv_mounts: mount %q has the prefix %q. Expected a prefix that ends in /, such as apps/",
				mount, prefix)
			continue
		}
		if strings.HasPrefix(prefix, "database/") || strings.HasPrefix(prefix, "transit/") {
			f.add("vault_api.kv_mounts: mount %q has the prefix %q, but the names under database/ and transit/ are "+
				"reserved. Choose another prefix", mount, prefix)
		}
		for _, other := range earlier {
			if prefixesOverlap(prefix, prefixes[other]) {
				f.add("vault_api.kv_mounts: the prefix %q of mount %q overlaps the prefix %q of mount %q. Give each "+
					"mount a prefix of its own", prefix, mount, prefixes[other], other)
				break
			}
		}
		earlier = append(earlier, mount)
	}
}

func prefixesOverlap(a, b string) bool {
	return a == "/" || b == "/" || strings.HasPrefix(a, b) || strings.HasPrefix(b, a)
}

func (v *VaultAPI) validateLogins(f *faults) {
	checkNames := func(setting, command string, names []string) {
		for _, name := range names {
			if !recordNamePattern.MatchString(name) {
				f.add("vault_api.%s %.40q: expected a name from \"countersign %s list\"", setting, name, command)
			}
		}
	}
	audiences := orZero(v.KubeAudiences)
	clusters := slices.Sorted(maps.Keys(audiences))
	checkNames("kube_audiences", "kube", clusters)
	checkNames("kube_account_tokens", "kube", orZero(v.KubeAccountTokens))
	checkNames("providers", "idp", orZero(v.Providers))

	for _, cluster := range clusters {
		for _, audience := range audiences[cluster] {
			if !isAudience(audience) {
				f.add("vault_api.kube_audiences: cluster %q has the audience %.40q. Expected 1 to 255 printable "+
					"ASCII characters without spaces", cluster, audience)
			}
		}
	}
}

func orZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

var (
	mountPattern      = regexp.MustCompile(`^(\w[\w.-]*/)+$`)
	recordNamePattern = regexp.MustCompile(`^[\w.-]+$`)
)

func isAudience(s string) bool {
	return s != "" && len(s) <= 255 && !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}
