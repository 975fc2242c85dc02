// Package consul translates Consul's service intentions into rules that make the same decisions, or stricter ones where
// that is impossible. docs/migrate/import.md describes it for users.
package consul

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
)

// File is HCL, JSON or Kubernetes YAML.
type File struct {
	Name string
	Data []byte
}

// Options say what Consul's names stand for.
type Options struct {
	TrustDomain  spiffeid.TrustDomain
	DefaultAllow bool     // Consul allows what no intention matches
	Namespace    string   // what Consul's default namespace stands for; empty: default
	Mirror       bool     // a resource's own namespace is that of its destination
	Partition    string   // the one that is imported; empty: default
	Peers        []string // each NAME=TRUST-DOMAIN, for a peer or another partition
	Services     []string // each [NAMESPACE/]NAME=SPIFFE-ID, for a service without the default ID

	AllPods       bool // a wildcard may allow every pod with a default ID, also one outside Consul's mesh
	WholeSegments bool // the prefix /v1 means /v1 and /v1/..., but not /v10
}

// maxRules is how many intentions one apply can change.
const maxRules = 25_000

type translation struct {
	Options
	report *importer.Report
	peers  map[string]string // trust domains by the names of peers
	ids    map[service]string

	namespaced bool // a file names a namespace of this cluster other than the default one

	declaredIn map[service]string // the Kubernetes namespace of each destination's resource

	rules   []*rule
	byCalls map[calls]*rule
	below   map[service][]service // the known names, by their parent
	known   map[service]bool

	out     []*identity.Intention
	written map[string]bool
	err     error // of emit
}

// Intentions translates all files together, because an intention's meaning depends on the others. The errors wrap
// identity.ErrInvalid.
func Intentions(files []File, o Options) ([]*identity.Intention, *importer.Report, error) {
	t := &translation{
		Options: o, report: &importer.Report{}, peers: map[string]string{}, ids: map[service]string{},
		byCalls: map[calls]*rule{}, below: map[service][]service{}, known: map[service]bool{},
		written: map[string]bool{}, declaredIn: map[service]string{},
	}
	t.Partition = cmp.Or(o.Partition, "default")
	if err := t.readFlags(); err != nil {
		return nil, nil, err
	}
	destinations := map[service]string{}
	for _, f := range files {
		entries, err := read(f)
		if err != nil {
			return nil, nil, err
		}
		if len(entries) == 0 {
			t.report.Note(f.Name, "the file has no intentions")
		}
		for _, e := range entries {
			if err := t.add(e, destinations); err != nil {
				return nil, nil, importer.Invalid("%s: %.80s: %v", e.file, e.name, err)
			}
		}
	}
	if len(destinations) == 0 {
		return nil, nil, importer.Invalid("the files have no ServiceIntentions resource and no service-intentions " +
			"config entry")
	}
	if o.DefaultAllow {
		// The default must reach no further than a * in the files, or it would undo a deny with one.
		namespace := wildcard
		if !t.Mirror && !t.namespaced {
			namespace = cmp.Or(t.Namespace, "default")
		}
		for _, domain := range t.domains() {
			to := service{o.TrustDomain.Name(), namespace, wildcard}
			everything := calls{service{domain, namespace, wildcard}, to}
			t.rules = append(t.rules, &rule{calls: everything, effect: effect{all: true}, name: "the default"})
		}
	}
	if err := t.checkIDs(); err != nil {
		return nil, nil, err
	}
	if t.resolve(); t.err != nil {
		return nil, nil, t.err
	}
	t.noteIDs()
	return t.out, t.report, nil
}

func (t *translation) domains() []string {
	return append([]string{t.TrustDomain.Name()}, slices.Sorted(maps.Values(t.peers))...)
}

func (t *translation) readFlags() error {
	for _, flag := range t.Peers {
		name, domain, _ := strings.Cut(flag, "=")
		td, err := spiffeid.TrustDomainFromString(domain)
		if err != nil || name == "" || t.peers[name] != "" || slices.Contains(t.domains(), td.Name()) {
			return importer.Invalid("invalid --peer %.200q. Use NAME=TRUST-DOMAIN. Each peer needs a different name "+
				"and a different trust domain", flag)
		}
		t.peers[name] = td.Name()
	}
	for _, flag := range t.Services {
		name, text, _ := strings.Cut(flag, "=")
		namespace := cmp.Or(t.Namespace, "default")
		if before, after, ok := strings.Cut(name, "/"); ok {
			namespace, name = before, after
		}
		s := service{t.TrustDomain.Name(), namespace, name}
		id, err := identity.ParseWorkloadID(t.TrustDomain, text)
		if err == nil && (s.exactParts() < 2 || t.ids[s] != "") {
			err = importer.Invalid("the service name is repeated or is a wildcard. Each Consul service must be " +
				"listed only once, by its exact name")
		}
		if err == nil {
			err = t.learn(s)
		}
		if err != nil {
			return importer.Invalid("invalid --service %.200q (expected NAME=SPIFFE-ID): %s",
				flag, importer.Reason(err))
		}
		t.ids[s] = id.String()
	}
	return nil
}

// learn checks a name, and adds it to those that can replace a wildcard.
func (t *translation) learn(s service) error {
	for _, part := range []string{s.namespace, s.name} {
		if part != wildcard && spiffeid.ValidatePathSegment(part) != nil {
			return fmt.Errorf("%.80q cannot be part of a SPIFFE ID", part)
		}
	}
	if s.namespace == wildcard && s.name != wildcard {
		return fmt.Errorf("service %.80s has a wildcard namespace, so its name must be a wildcard too", s)
	}
	for ; s.exactParts() > 0 && !t.known[s]; s = s.parent() {
		t.known[s], t.below[s.parent()] = true, append(t.below[s.parent()], s)
	}
	return nil
}

// mapNamespace replaces a namespace that a file names by the one that its services run in.
func (t *translation) mapNamespace(namespace *string, local bool) error {
	switch {
	case t.Mirror || *namespace == "":
	case *namespace == "default":
		*namespace = cmp.Or(t.Namespace, "default")
	case *namespace == t.Namespace:
		return fmt.Errorf("the import would merge two Consul namespaces. --namespace renames the default namespace "+
			"to %.80s, but a config entry already uses that name",
			t.Namespace)
	case local:
		t.namespaced = true
	}
	return nil
}

// add turns an entry's sources into rules. destinations has the file of each entry so far.
func (t *translation) add(e *entry, destinations map[service]string) error {
	if err := t.mapNamespace(&e.namespace, true); err != nil {
		return err
	}
	namespace := cmp.Or(t.Namespace, "default")
	switch {
	case e.partition != "" && e.partition != t.Partition:
		return fmt.Errorf("the Consul config entry is in the partition %.80s, not in %s. Import each partition "+
			"separately, with --partition",
			e.partition, t.Partition)
	case e.namespace != "":
		namespace = e.namespace
	case t.Mirror:
		namespace = cmp.Or(e.kubeNamespace, namespace)
	case t.Namespace == "" && cmp.Or(e.kubeNamespace, namespace) != namespace:
		return fmt.Errorf("cannot tell whether the services run in the Consul resource's namespace %.80s. If Consul "+
			"mirrors Kubernetes namespaces, add --mirror-namespaces. Otherwise, give the services' namespace with "+
			"--namespace",
			e.kubeNamespace)
	}
	to := service{t.TrustDomain.Name(), namespace, e.name}
	if err := t.learn(to); err != nil {
		return err
	}
	if file, ok := destinations[to]; ok {
		return fmt.Errorf("%s has a config entry for the same destination service, and Consul keeps only one. Import "+
			"only the current entry", file)
	}
	destinations[to], t.declaredIn[to] = e.file, e.kubeNamespace

	var unsure []service // sources that Consul may refuse, in any trust domain
	for _, src := range e.sources {
		// As in Consul, only a local source inherits the destination's namespace, and never a wildcard.
		if namespace == wildcard || src.peer != "" || src.samenessGroup != "" {
			src.namespace = cmp.Or(src.namespace, "default")
		}
		if err := t.mapNamespace(&src.namespace, src.peer == ""); err != nil {
			return err
		}
		from := service{t.TrustDomain.Name(), cmp.Or(src.namespace, namespace), src.name}
		name := fmt.Sprintf("%.80s -> %.80s", from, to)
		peer := src.peer
		if peer == "" && src.partition != t.Partition {
			peer = src.partition
		}
		switch {
		case src.samenessGroup != "":
			t.report.Leave(name, "sameness groups are not supported. Write a source for each member of %.80s",
				src.samenessGroup)
			if !src.allow {
				unsure = append(unsure, from)
			}
			continue
		case peer != "" && t.peers[peer] == "":
			t.report.Leave(name, "the source is in the peer or partition %.80s. Give its trust domain with --peer, "+
				"or use --partition if the destination is in the same partition", peer)
			if src.peer == "" && !src.allow { // the partition may be the destination's own
				unsure = append(unsure, from)
			}
			continue
		case peer != "":
			from.domain, name = t.peers[peer], peer+"/"+name
		}
		if t.byCalls[calls{from, to}] != nil {
			return fmt.Errorf("the source %.80s is listed twice", from)
		}
		r := &rule{calls: calls{from, to}, name: name, description: src.description, effect: t.effectOf(e, src, name)}
		if err := t.addRule(r); err != nil {
			return err
		}
	}
	if e.jwt {
		unsure = append(unsure, service{namespace: wildcard, name: wildcard})
	}
	// What is left out must still hide the less specific allows.
	for _, from := range unsure {
		for _, from.domain = range t.domains() {
			if c := (calls{from, to}); t.byCalls[c] == nil {
				if err := t.addRule(&rule{calls: c, name: fmt.Sprintf("%.80s -> %.80s", from, to)}); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (t *translation) addRule(r *rule) error {
	if len(t.rules) == maxRules {
		return fmt.Errorf("the files have more than %d intentions", maxRules)
	}
	r.precedence = precedenceOf(r.calls)
	t.byCalls[r.calls], t.rules = r, append(t.rules, r)
	return t.learn(r.from)
}

func (t *translation) effectOf(e *entry, src source, name string) effect {
	if e.jwt {
		t.report.Leave(name, "the destination requires a JWT, which Countersign intentions cannot check")
		return effect{}
	}
	if len(src.permissions) == 0 {
		return effect{all: src.allow}
	}
	permissions := src.permissions
	if t.WholeSegments {
		for _, p := range permissions {
			if !p.allow && p.partial() {
				t.report.Note(name, fmt.Sprintf("the deny of %.200[1]s no longer covers a path such as %.200[1]s.json",
					p.path))
			}
		}
		permissions = wholeSegments(permissions)
	}
	result, lost := flatten(permissions, t.DefaultAllow)
	for _, why := range lost {
		t.report.Leave(name, "%s", why)
	}
	return result
}

// pattern returns the default ID of a service's pods, or the pattern of those IDs for a wildcard.
func (s service) pattern() identity.Pattern {
	if s.namespace == wildcard {
		return identity.Pattern("spiffe://" + s.domain + "/ns/*")
	}
	return identity.Pattern("spiffe://" + s.domain + "/ns/" + s.namespace + "/sa/" + s.name)
}

// patterns returns all IDs of the services.
func (t *translation) patterns(s service) []identity.Pattern {
	if id := t.ids[s]; id != "" {
		return []identity.Pattern{identity.Pattern(id)}
	}
	list := []identity.Pattern{s.pattern()}
	if s.name == wildcard {
		for o, id := range t.ids {
			if s.covers(o) && !list[0].Matches(id) {
				list = append(list, identity.Pattern(id))
			}
		}
		slices.Sort(list)
	}
	return list
}

// checkIDs refuses a --service that would give one service the rights of another.
func (t *translation) checkIDs() error {
	owners := map[identity.Pattern]service{}
	for s := range t.known {
		if t.ids[s] == "" {
			owners[s.pattern()] = s
		}
	}
	for _, s := range slices.SortedFunc(maps.Keys(t.ids), func(a, b service) int {
		return cmp.Compare(a.String(), b.String())
	}) {
		for _, pattern := range identity.PatternsOf(t.ids[s]) {
			if other, ok := owners[pattern]; ok && !other.covers(s) {
				remedy := "Give the service an ID of its own"
				if t.Mirror && other.namespace != s.namespace {
					remedy += ". If Consul does not mirror namespaces, " + withoutMirror
				}
				return importer.Invalid("--service %s: the SPIFFE ID %s is already covered by the intentions for "+
					"%s. %s", s, t.ids[s], other, remedy)
			}
		}
		owners[identity.Pattern(t.ids[s])] = s
	}
	return nil
}

// emit adds our rules for some calls, on behalf of r.
func (t *translation) emit(r *rule, c calls, action identity.Action, http []identity.HTTPMatch) {
	note := "from Consul: " + r.name
	if action == identity.Deny {
		note = "from Consul: an exception to " + r.name
	} else if text := note + ": " + strings.Join(strings.Fields(r.description), " "); r.description != "" &&
		len(text) <= identity.MaxIntentionNote && identity.Printable(text) == text {
		note = text
	}
	for _, from := range t.patterns(c.from) {
		for _, to := range t.patterns(c.to) {
			ours, err := identity.NormalizeIntention(t.TrustDomain,
				identity.Intention{From: from, To: to, Action: action, HTTP: http, Note: note})
			if err == nil && len(t.out) == maxRules {
				err = fmt.Errorf("the result has more than %d intentions", maxRules)
			}
			if err != nil {
				t.err = cmp.Or(t.err, importer.Invalid("%s: %s", r.name, importer.Reason(err)))
				return
			}
			if key := fmt.Sprintf("%s %s %s %q", from, to, action, ours.HTTP); !t.written[key] {
				t.written[key], t.out = true, append(t.out, &ours)
			}
		}
	}
	if action == identity.Deny && len(http) > 0 {
		t.report.Note(r.name, "a deny also matches variants of a request: upper or lower case, a path with or "+
			"without its final slash, and HEAD for GET")
	}
}
