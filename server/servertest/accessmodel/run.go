package accessmodel

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest/world"
)

const steps = 120 // of one seed

// Flags choose the seeds.
type Flags struct {
	searchFor *time.Duration
	onlySeed  *uint64
}

// NewFlags registers the flags. A test file calls it once, for a package variable.
func NewFlags() Flags {
	return Flags{
		searchFor: flag.Duration("model.for", 0, "try random seeds of the access model for this long"),
		onlySeed:  flag.Uint64("model.seed", 0, "try only this seed of the access model"),
	}
}

// Model is a member with the clusters c1 and west, and the random source of one seed.
type Model struct {
	*world.ScopeWorld
	// Resources says that a controller writes entries for single pods. Members must assume that such a pod may have any
	// account, so the model cannot tell whether a refusal is needless.
	Resources bool

	random *rand.Rand
	seed   uint64
	expiry time.Time
	now    *state

	files    map[string][]any // as last applied, by owner
	handMade map[string]bool

	bindings, role string // the person's last login
}

// Run tries the first seeds, or those that the flags ask for. start may return a further kind of step.
func Run(t *testing.T, flags Flags, seeds uint64, start func(*testing.T, *Model) (step func())) {
	try := func(seed uint64) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			m := newModel(t, seed)
			kinds := append(slices.Repeat([]func(){m.command, m.editFile}, 3), m.incident, m.reserve)
			if start != nil {
				kinds = append(kinds, slices.Repeat([]func(){start(t, m)}, 4)...)
			}
			for range steps {
				Pick(m, kinds...)()
			}
		})
	}

	switch {
	case *flags.onlySeed != 0:
		try(*flags.onlySeed)
	case *flags.searchFor != 0:
		for end := time.Now().Add(*flags.searchFor); time.Now().Before(end) && !t.Failed(); {
			try(rand.Uint64())
		}
	default:
		for seed := range seeds {
			try(seed + 1)
		}
	}
}

func newModel(t *testing.T, seed uint64) *Model {
	m := &Model{
		ScopeWorld: world.NewScopeWorld(t), random: rand.New(rand.NewPCG(seed, 0)), seed: seed,
		expiry: time.Now().Add(time.Hour).Truncate(time.Second), files: map[string][]any{}, handMade: map[string]bool{},
	}
	m.RegisterCluster(t, func(k *identity.KubeCluster) { k.Name, k.Issuer = "west", "https://west.test" })
	m.OK(adminv1.NewAdminClient(m.Root).DeleteEntry(t.Context(), &adminv1.NameRequest{Name: m.Entry.Id}))
	m.OK(m.Local.DeleteSecretPolicy(t.Context(), world.SecretPolicy("shop/ /uid/* read")))
	for _, name := range secretNames() {
		m.Put(name, 0)
	}

	// Most faults need an allow that only a deny holds back.
	m.Policy("shop/ " + Pick(m, "/*", "/ns/shop/*") + " read")
	m.now = m.observe()
	m.put(nil, &identity.Intention{From: td + "/*", To: m.pattern(), Action: identity.Allow}, false)
	m.put(nil, &secret.Policy{Prefix: "shop/", ID: td + Pick[identity.Pattern](m, "/a", "/t/*"), Deny: true}, false)
	return m
}

// Try makes a change, checks it in both directions, and reports whether it was made. It repeats a refused change with
// every side effect accepted, to see what the refusal has prevented.
func (m *Model) Try(c Change) bool {
	err := api.FromStatus(c.Do())
	o := outcome{c, m.now, m.observe(), m.handMade}
	switch {
	case err == nil:
		if opened := o.unasked(); opened != "" {
			m.fail(c.Text, opened+", although the change does not ask for that")
		}
	case len(o.changed()) > 0:
		m.fail(c.Text, fmt.Sprintf("it changed %d records, and failed with: %v", len(o.changed()), err))
	case !errors.Is(err, errcode.ErrSideEffect) || c.Do(refusedNames(err)...) != nil:
		return false // a random record may be invalid
	default:
		o.after = m.observe()
		if !m.Resources && !o.mayBeRefused(err.Error()) {
			m.fail(c.Text, "it opens nothing, but is refused: "+err.Error())
		}
	}

	deniesMore := slices.ContainsFunc(o.after.denied, func(a access) bool { return len(o.before.denies(a)) == 0 })
	for _, key := range o.changedKeys() {
		m.handMade[key] = !c.ByOwner && deniesMore && isDeny(o.after.records[key])
	}
	m.now = o.after
	return true
}

// refusedNames returns the names with which a refusal says that it can be overridden.
func refusedNames(refusal error) []string {
	_, list, inFile := strings.Cut(refusal.Error(), "accept: [")
	if !inFile {
		_, list, _ = strings.Cut(refusal.Error(), "--accept ")
	}
	return slices.DeleteFunc(rulefile.WarningNames(), func(name string) bool { return !strings.Contains(list, name) })
}

var randomKey = regexp.MustCompile(`\b[A-Z2-7]{26}\b`)

func compareRecords(a, b any) int {
	return cmp.Compare(randomKey.ReplaceAllString(describe(a), ""), randomKey.ReplaceAllString(describe(b), ""))
}

func (m *Model) fail(change, problem string) {
	m.T.Helper()
	var stored []string
	for _, key := range m.now.keys {
		stored = append(stored, describe(m.now.records[key]))
	}
	m.T.Fatalf("%s\nThe change (repeat it with -model.seed %d): %s\nThe records before:\n\t%s",
		problem, m.seed, change, strings.Join(stored, "\n\t"))
}
