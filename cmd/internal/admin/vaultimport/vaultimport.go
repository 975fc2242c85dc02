// Package vaultimport translates Vault's policies and Kubernetes roles into secret policies.
//
// In Vault the most specific rule of a token decides, but here any deny wins, and a deny for one role would take away
// what another role allows. So the result has only allowances. For each role and service account, the package merges
// the rules (acl.go), finds the prefixes and names that they allow (mount.go), and gives those to the SPIFFE IDs that
// no other workload can get (identities.go). It then names the service accounts that lose access (losses.go).
package vaultimport

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Options say how Vault's names correspond to Countersign's.
type Options struct {
	TrustDomain spiffeid.TrustDomain
	Mounts      []string // each MOUNT=PREFIX
	Auth        []string // each MOUNT=CLUSTER
	Existing    []any    // all records that Countersign has, as package manifest reads them
	Owner       string   // of the policies of an earlier import, which the result replaces

	IgnoreAudiences bool // translate the roles that require an audience, as if they did not
}

type translation struct {
	export       *export
	policies     map[string]*policy
	entities     map[string]entity
	enforcements map[string]enforcement
	mounts       []*mount
	identities   *identities

	ignoreAudiences bool

	accesses map[string]*access // by their rules, which many accounts share
	allowed  map[allowance]bool
	report   importer.Report

	leftOutEngines []leftOutMount
	leftOutMethods []leftOutMount // except those of the type kubernetes, whose accounts are named
	expectations   []expectation
	losses         []loss
}

type leftOutMount struct{ path, obstacle string }

type allowance struct {
	prefix string
	id     identity.Pattern
	can    secret.Capability
}

// Policies translates the export that docs/migrate/from-vault.md describes. The error wraps identity.ErrInvalid.
func Policies(file string, data []byte, o Options) ([]*secret.Policy, *importer.Report, error) {
	badExport := func(err error) error {
		return importer.Invalid("%s: %v. Create the file with the script export-access.sh in "+
			"docs/migrate/from-vault.md, and check that the script succeeds", file, err)
	}
	x, err := readExport(data)
	if err != nil {
		return nil, nil, badExport(err)
	}

	engines, methods := answer[map[string]engine](x, "sys/mounts"), answer[map[string]engine](x, "sys/auth")
	t := &translation{
		export:       x,
		policies:     map[string]*policy{},
		entities:     answersBelow[entity](x, "identity/entity/id/"),
		enforcements: answersBelow[enforcement](x, "identity/mfa/login-enforcement/"),
		identities:   newIdentities(o.TrustDomain, o.Existing),
		accesses:     map[string]*access{},
		allowed:      map[allowance]bool{},

		ignoreAudiences: o.IgnoreAudiences,
	}
	for name, p := range answersBelow[struct{ Policy string }](x, "sys/policies/acl/") {
		rules, err := parsePolicy(policyKey(name), p.Policy)
		t.policies[policyKey(name)] = &policy{rules: rules, err: err}
	}
	if x.err != nil {
		return nil, nil, badExport(x.err)
	}

	for _, s := range t.identities.sources {
		if !strings.HasPrefix(s.template, o.TrustDomain.IDString()+"/") {
			return nil, nil, importer.Invalid("--existing has the ID %.200q, which is not in --trust-domain %s",
				s.template, o.TrustDomain)
		}
	}
	if err := t.addMounts(engines, o.Mounts); err != nil {
		return nil, nil, err
	}
	if err := t.addMethods(methods, o.Auth); err != nil {
		return nil, nil, err
	}
	if x.err != nil {
		return nil, nil, badExport(x.err)
	}

	t.reportPolicies()
	policies, err := t.result(o)
	return policies, &t.report, err
}

// assignments reads the values of a flag, each of which assigns something to one of the engines.
func assignments(flag string, values []string, engines map[string]engine) (map[string]string, error) {
	assigned := map[string]string{}
	for _, value := range values {
		path, target, _ := strings.Cut(value, "=")
		path = strings.TrimPrefix(strings.Trim(path, "/"), "auth/") + "/"
		switch {
		case target == "":
			return nil, importer.Invalid("%s %.200q needs a value after \"=\". See the example in --help", flag, value)
		case engines[path].Type == "":
			return nil, importer.Invalid("%s %.200q: the export has no such mount. It has %.500s",
				flag, value, strings.Join(slices.Sorted(maps.Keys(engines)), ", "))
		case assigned[path] != "":
			return nil, importer.Invalid("%s names %s twice. Give each mount once", flag, path)
		}
		assigned[path] = target
	}
	return assigned, nil
}

func (t *translation) addMounts(engines map[string]engine, flags []string) error {
	prefixes, err := assignments("--mount", flags, engines)
	if err != nil {
		return err
	}

	for path, e := range sorted(engines) {
		switch {
		case prefixes[path] != "" && !e.versioned():
			return importer.Invalid("--mount: %s is not a KV engine of version 2, so it cannot be imported", path)
		case prefixes[path] != "":
			if err := t.addMount(path, prefixes[path]); err != nil {
				return err
			}
		case e.versioned():
			t.leaveEngine(path, e, "has no prefix")
		case !builtIn(path):
			t.leaveEngine(path, e, "is not a KV engine of version 2")
		}
	}
	return nil
}

func (t *translation) leaveEngine(path string, e engine, problem string) {
	problem += ". " + engineStep(path, e)
	t.report.Leave("mount "+path, "it %s", problem)
	t.leftOutEngines = append(t.leftOutEngines, leftOutMount{path, "the mount " + path + " " + problem})
}

func (t *translation) addMount(path, prefix string) error {
	if !strings.HasSuffix(prefix, "/") || secret.CheckPrefix(prefix) != nil || secret.Reserved(prefix) {
		return importer.Invalid("--mount: %.200q cannot be the prefix of %s. Use a name that ends in a slash, such as "+
			"vault/kv/, outside %s and %s", prefix, path, secret.DatabasePrefix, secret.TransitPrefix)
	}

	m := &mount{path: path, prefix: strings.TrimPrefix(prefix, secret.Root)}
	for _, other := range t.mounts {
		if strings.HasPrefix(m.prefix, other.prefix) || strings.HasPrefix(other.prefix, m.prefix) {
			return importer.Invalid("--mount: the prefixes of %s and %s overlap. Give each mount its own",
				other.path, path)
		}
	}

	var usable []string
	for _, name := range t.export.names(path + "metadata/") {
		if m.usable(name) {
			usable = append(usable, name)
		} else {
			m.unusable = append(m.unusable, name)
			t.report.Leave("secret "+path+name, "the name %q is invalid or reserved in Countersign", m.prefix+name)
		}
	}
	m.names = newTree(usable)
	slices.Sort(m.unusable)
	t.mounts = append(t.mounts, m)
	return nil
}

func (t *translation) addMethods(methods map[string]engine, flags []string) error {
	clusters, err := assignments("--auth", flags, methods)
	if err != nil {
		return err
	}

	for path, e := range sorted(methods) {
		switch cluster := clusters[path]; {
		case cluster != "" && e.Type != "kubernetes":
			return importer.Invalid("--auth: %s is not a Kubernetes auth method, so it cannot be imported", path)
		case cluster != "" && t.identities.clusters[cluster] == nil:
			return importer.Invalid("--auth: the Kubernetes cluster %.100q is not in --existing. Use a name from "+
				"\"countersign kube list\", and the whole output of \"countersign export\"", cluster)
		case cluster != "":
			t.addMethod(path, cluster, e)
		case e.Type == "kubernetes":
			t.report.Leave("auth/"+path, "it has no Kubernetes cluster. To import it, add %s", authFlag(path))
			t.expectMethod(&method{path: path, accessor: e.Accessor}, noCluster(path))
		case path != "token/":
			problem := fmt.Sprintf("its type is %s, and only Kubernetes roles are translated. %s",
				e.Type, methodStep(e))
			t.report.Leave("auth/"+path, "%s", problem)
			t.leftOutMethods = append(t.leftOutMethods, leftOutMount{"auth/" + path, problem})
		}
	}
	return nil
}

// reachesMount reports whether a rule can apply in a directory, such as data/, of one of the imported mounts.
func (t *translation) reachesMount(r rule, directory string) bool {
	return slices.ContainsFunc(t.mounts, func(m *mount) bool { return r.pattern().reaches(m.path + directory) })
}

func (t *translation) accessOf(rules, uncertain []rule) *access {
	key := fmt.Sprintf("%q %q", rules, uncertain)
	if t.accesses[key] == nil {
		granted, read, list := new(access), newACL("read", rules, uncertain), newACL("list", rules, uncertain)
		for _, m := range t.mounts {
			granted.addReads(m, read, m.path+"data/", "")
			granted.addOnlyMetadata(m, read)
			granted.addLists(m, list, "")
			granted.addUnnamed(m, read)
		}
		t.accesses[key] = granted
	}
	return t.accesses[key]
}

// sorted ranges over a map by key, so that the same input always gives the same output.
func sorted[V any](m map[string]V) iter.Seq2[string, V] {
	return func(yield func(string, V) bool) {
		for _, key := range slices.Sorted(maps.Keys(m)) {
			if !yield(key, m[key]) {
				return
			}
		}
	}
}
