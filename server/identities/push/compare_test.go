package push

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/entrydigest"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/servertest"
)

const (
	defaultPath = "/ns/shop/sa/web" // the pod's default ID
	ownLabel    = "k8s:pod-label:app:web"
	otherLabel  = "k8s:pod-label:app:db"
)

// podScene is one pod at a member with the real store and issuer. Its agent never renews, as during an outage.
type podScene struct {
	*servertest.Member
	issuance.Pods
	issuance.Access
	t          *testing.T
	issuer     *issuance.Service
	service    *Service
	session    *Session
	report     *nodev1.Watch_Workload
	unreadable bool // the pod's labels
}

func (p *podScene) KnownFacts(_, _, _ string) ([]identity.Selector, bool) {
	return []identity.Selector{ownLabel}, !p.unreadable
}

func (*podScene) SetClusters([]identity.KubeCluster) error { return nil }

func (*podScene) CheckGrant(*identity.Entry, spiffeid.ID, []identity.Selector) error { return nil }

// withPodScene gives the pod what it is entitled to after the step before.
func withPodScene(t *testing.T, before func(*podScene), test func(*podScene)) {
	synctest.Test(t, func(t *testing.T) {
		p := &podScene{Member: servertest.NewMember(t).WithAuthorities(), t: t}
		p.issuer = issuance.New(issuance.Config{Self: p.Self, State: p.State, CA: p.CA, Pods: p, Access: p})
		p.editCluster(func(*identity.KubeCluster) {})
		p.create("unrelated", "/db", selecting(otherLabel)) // so that labels matter
		if before != nil {
			before(p)
		}

		sel := []identity.Selector{"k8s:cluster:main", "k8s:ns:shop", "k8s:pod-uid:1", "k8s:sa:web"}
		p.report = &nodev1.Watch_Workload{Handle: 1}
		for _, x := range sel {
			p.report.Selectors = append(p.report.Selectors, string(x))
		}
		entries, _ := p.issuer.Matching(sel)
		for _, e := range entries {
			digest := entrydigest.Of(e)
			p.report.Entries = append(p.report.Entries,
				&nodev1.Watch_EntryRef{Id: e.ID, Revision: e.Revision, Digest: digest[:]})
		}

		p.restartMember()
		p.expect("at first", none)
		test(p)
	})
}

// restartMember connects the agent to a service that has seen none of the changes so far.
func (p *podScene) restartMember() {
	service := New(Config{
		Pods: new(fakePods),
		Self: p.Self, State: p.State, Issuer: p.issuer, Steady: p.Self.Now, AgentChanged: func() {},
	})
	go p.State.Watch(p.t.Context(), service.hub.Apply)
	synctest.Wait()

	session, err := service.OpenSession(rpc.Caller{}, "agent", "")
	p.State.Must(err)
	p.service, p.session = service, session
	p.sendReport()
}

func (p *podScene) sendReport() {
	p.State.Must(p.service.HandleWatch(p.session, &nodev1.Watch{Set: []*nodev1.Watch_Workload{p.report}}))
}

const none, harmless, strict = "none", "harmless", "strict"

func loses(entries ...string) string { return "the loss of " + strings.Join(entries, " and ") }

func (p *podScene) expect(when, want string) {
	p.t.Helper()
	synctest.Wait()
	got := none
	m := p.session.takeMail()
	for _, notice := range m.notices() {
		switch {
		case !slices.Equal(notice.Handles, []uint64{1}): // a loss is a strict notice too
			p.t.Errorf("%s: the notice {%v} does not name the pod's handle", when, notice)
		case len(notice.Harmless) > 0:
			got = harmless
		case len(notice.Losses) > 0:
			got = loses(notice.Losses[0].Entries...)
		default:
			got = strict
		}
	}
	if got != want {
		p.t.Errorf("%s: the notice is %s, want %s", when, got, want)
	}
}

type entryEdit = func(*identity.Entry)

func selecting(s identity.Selector) entryEdit {
	return func(e *identity.Entry) { e.Selectors = append(slices.Clone(e.Selectors), s) }
}

func keeping(where string) entryEdit { return func(e *identity.Entry) { e.KeepDefault = where } }
func hinting(hint string) entryEdit  { return func(e *identity.Entry) { e.Hint = hint } }
func naming(dns string) entryEdit    { return func(e *identity.Entry) { e.DNSNames = []string{dns} } }
func asAdmin(e *identity.Entry)      { e.AdminRole = identity.AdminReader }
func asDownstream(e *identity.Entry) { e.Downstream = true }

func withPath(path string) entryEdit {
	return func(e *identity.Entry) { e.SPIFFEID = "spiffe://example.org" + path }
}

// inNamespace replaces all selectors.
func inNamespace(name string) entryEdit {
	return func(e *identity.Entry) {
		e.Selectors = []identity.Selector{"k8s:cluster:main", identity.Selector("k8s:ns:" + name)}
	}
}

// create adds an entry that matches the pod, unless an edit says otherwise.
func (p *podScene) create(id, path string, edits ...entryEdit) {
	e := identity.Entry{ID: id}
	for _, edit := range append([]entryEdit{inNamespace("shop"), withPath(path)}, edits...) {
		edit(&e)
	}
	p.State.Must(servertest.ErrOf(p.State.CreateEntry(p.t.Context(), p.Now, e)))
	synctest.Wait()
}

func (p *podScene) update(id string, edit entryEdit) {
	e, _ := p.State.Entry(id)
	edit(e)
	p.State.Must(servertest.ErrOf(p.State.UpdateEntry(p.t.Context(), p.Now, *e, 0)))
	synctest.Wait()
}

func (p *podScene) remove(id string) {
	p.State.Must(p.State.DeleteEntry(p.t.Context(), id))
	synctest.Wait()
}

func (p *podScene) deny(pattern identity.Pattern) {
	policy := secret.Policy{Prefix: "shop/", ID: "spiffe://example.org" + pattern, Deny: true}
	p.State.Must(servertest.ErrOf(p.State.SetSecretPolicy(p.t.Context(), policy, false)))
	synctest.Wait()
}

func mainCluster() identity.KubeCluster {
	return identity.KubeCluster{
		Name: "main", Issuer: "https://kube.example.org", Audience: "countersign", Kubeconfig: "in-cluster",
		TokenReview: true, DefaultID: identity.DefaultKubeID,
	}
}

func (p *podScene) editCluster(edit func(*identity.KubeCluster)) {
	k := mainCluster()
	edit(&k)
	p.State.Must(servertest.ErrOf(p.State.PutKubeCluster(p.t.Context(), k, true)))
	synctest.Wait()
}

type sceneStep = func(*podScene)

func creates(id, path string, edits ...entryEdit) sceneStep {
	return func(p *podScene) { p.create(id, path, edits...) }
}

func updates(id string, edit entryEdit) sceneStep { return func(p *podScene) { p.update(id, edit) } }
func removes(id string) sceneStep                 { return func(p *podScene) { p.remove(id) } }
func denies(id identity.Pattern) sceneStep        { return func(p *podScene) { p.deny(id) } }

func setsDefault(path string) sceneStep {
	return func(p *podScene) { p.editCluster(func(k *identity.KubeCluster) { k.DefaultID = path }) }
}

func allowsAgentAccount(p *podScene) {
	p.editCluster(func(k *identity.KubeCluster) { k.AgentAccounts = []string{"other/agent"} })
}

func steps(all ...sceneStep) sceneStep {
	return func(p *podScene) {
		for _, step := range all {
			step(p)
		}
	}
}

func TestPodKeepsWhatItWouldStillGet(t *testing.T) {
	first, last := keeping(identity.DefaultFirst), keeping(identity.DefaultLast)
	hasWeb, bySA := creates("a", "/web"), selecting("k8s:sa:web")
	hasTwo, defaultEntry := steps(hasWeb, creates("b", "/b")), identity.DefaultEntryID("main")
	for name, c := range map[string]struct {
		before, change       sceneStep
		readable, unreadable string // the notice, by whether the member can read the pod's labels
	}{
		"an edit of the cluster":     {nil, allowsAgentAccount, harmless, harmless},
		"another default ID":         {nil, setsDefault("/{k8s:sa}"), strict, strict},
		"no default ID":              {nil, setsDefault(""), strict, strict},
		"an equal default template":  {nil, setsDefault("/ns/{k8s:ns}/sa/web"), harmless, harmless},
		"an entry gives the default": {nil, creates("a", defaultPath), harmless, harmless},
		"an entry gives another ID":  {nil, hasWeb, strict, strict},
		"an entry adds a DNS name":   {nil, creates("a", defaultPath, naming("web")), strict, strict},
		"a label gives another ID":   {nil, creates("a", "/web", selecting(ownLabel)), strict, none},
		"an ID after the default":    {nil, creates("a", "/web", first), harmless, none},
		"an ID before the default":   {nil, creates("a", "/web", last), strict, none},
		"the default ID is reserved": {nil, creates("a", defaultPath, inNamespace("x"), asDownstream), strict, strict},
		"a label may keep the default": {
			creates("k", "/k", selecting(otherLabel), first), hasWeb, strict, none,
		},
		"no label keeps the default any more": {
			creates("k", "/k", selecting(otherLabel), first), steps(hasWeb, removes("k")), strict, strict,
		},

		"a lifetime":                 {hasWeb, updates("a", shorter), harmless, none},
		"a deletion":                 {hasWeb, removes("a"), strict, strict},
		"another namespace":          {hasWeb, updates("a", inNamespace("x")), strict, strict},
		"another label":              {hasWeb, updates("a", selecting(otherLabel)), strict, none},
		"an equal template":          {hasWeb, updates("a", withPath("/{k8s:sa}")), harmless, harmless},
		"another template":           {hasWeb, updates("a", withPath("/{k8s:ns}")), strict, strict},
		"the default is added last":  {hasWeb, updates("a", last), harmless, harmless},
		"the default is added first": {hasWeb, updates("a", first), strict, harmless},
		"the default is dropped": {
			creates("a", "/web", last), updates("a", keeping("")), loses(defaultEntry), loses(defaultEntry),
		},
		"back to the default": {creates("a", defaultPath), removes("a"), harmless, harmless},
		"an equal DNS template": {
			creates("a", "/web", naming("web.shop")), updates("a", naming("web.{k8s:ns}")), harmless, harmless,
		},

		"a replacement": {
			creates("a", "/{k8s:ns}/{k8s:sa}"), steps(creates("b", "/shop/web"), removes("a")), harmless, harmless,
		},
		"a replacement with a hint": {
			hasWeb, steps(creates("b", "/web", bySA, hinting("h")), removes("a")), strict, strict,
		},
		"a replacement for other labels": {
			hasWeb, steps(creates("b", "/web", selecting(otherLabel)), removes("a")), strict, harmless,
		},
		"the replacement is deleted too": {
			hasWeb, steps(creates("b", "/web", bySA), removes("a"), removes("b")), strict, strict,
		},
		"a replacement behind another ID": {
			steps(hasWeb, creates("b", "/b")), steps(creates("c", "/web", bySA), removes("a")), strict, harmless,
		},
		"a replaced admin": {
			creates("a", "/web", asAdmin), steps(creates("b", "/web", bySA, asAdmin), removes("a")), strict, strict,
		},
		"a replaced downstream entry": {
			creates("a", "/web", asDownstream), steps(creates("b", "/web", bySA, asDownstream), removes("a")),
			strict, strict,
		},

		"the second is deleted":       {hasTwo, removes("b"), loses("b"), loses("b")},
		"the second moves away":       {hasTwo, updates("b", inNamespace("x")), loses("b"), loses("b")},
		"the second needs a label":    {hasTwo, updates("b", selecting(otherLabel)), loses("b"), none},
		"the second gets another ID":  {hasTwo, updates("b", withPath("/c")), strict, strict},
		"the first of two is deleted": {hasTwo, removes("a"), strict, strict},
		"both are deleted":            {hasTwo, steps(removes("b"), removes("a")), strict, strict},
		"a loss and a lifetime":       {hasTwo, steps(removes("b"), updates("a", shorter)), loses("b"), loses("b")},
		"a loss and another name":     {hasTwo, steps(removes("b"), updates("a", naming("web"))), strict, strict},
		"the second is replaced":      {hasTwo, steps(creates("c", "/b", bySA), removes("b")), harmless, harmless},
		"the entry after the default": {creates("a", "/web", first), removes("a"), loses("a"), loses("a")},
		"the second kept the default": {
			steps(hasWeb, creates("b", "/b", last)), removes("b"), loses("b", defaultEntry), loses("b", defaultEntry),
		},
		"two of three are deleted": {
			steps(hasTwo, creates("c", "/c")), steps(removes("c"), removes("b")), loses("b", "c"), loses("b", "c"),
		},
		"a loss and an added, denied ID": {
			steps(hasTwo, denies("/c")), steps(removes("b"), creates("c", "/c")), strict, loses("b"),
		},

		"an added ID":          {hasWeb, creates("b", "/b"), harmless, none},
		"an added, denied ID":  {steps(hasWeb, denies("/b/*")), creates("b", "/b/{k8s:sa}"), strict, none},
		"a denial afterwards":  {hasWeb, steps(creates("b", "/b"), denies("/b")), strict, none},
		"a denial of all IDs":  {steps(hasWeb, denies("/*")), creates("b", "/b"), harmless, none},
		"a denial of others":   {steps(hasWeb, denies("/c")), creates("b", "/b"), harmless, none},
		"an added, later hint": {creates("a", "/web", hinting("h")), creates("b", "/b", hinting("h")), harmless, none},
		"an added, older entry": {
			steps(creates("b", "/b", inNamespace("x")), hasWeb), updates("b", inNamespace("shop")), strict, none,
		},
		"an added, earlier hint": {
			steps(hasWeb, creates("b", "/b", inNamespace("x"), hinting("h")), creates("c", "/c", hinting("h"))),
			updates("b", inNamespace("shop")), strict, none,
		},
		"an added, other hint": {
			steps(hasWeb, creates("b", "/b", inNamespace("x"), hinting("i")), creates("c", "/c", hinting("h"))),
			updates("b", inNamespace("shop")), harmless, none,
		},
	} {
		for unreadable, want := range map[bool]string{false: c.readable, true: c.unreadable} {
			t.Run(fmt.Sprintf("%s/unreadable=%t", name, unreadable), func(t *testing.T) {
				withPodScene(t, c.before, func(p *podScene) {
					p.unreadable = unreadable
					c.change(p)
					p.expect("after the change", want)
					p.restartMember()
					p.expect("at a member that has not seen the change", want)
				})
			})
		}
	}
}

func TestLossWithAnAddedEntry(t *testing.T) {
	hasTwo := steps(creates("a", "/web"), creates("b", "/b", naming("old")))
	twin := creates("c", "/b", selecting("k8s:sa:web"))
	keepsDefault := creates("a", "/web", keeping(identity.DefaultLast))
	for name, c := range map[string]struct {
		before, change sceneStep
		unreadable     bool // the pod's labels
		want, unseen   string
	}{
		"another ID":                 {hasTwo, steps(removes("b"), creates("c", "/c")), false, loses("b"), strict},
		"another ID, without labels": {hasTwo, steps(removes("b"), creates("c", "/c")), true, loses("b"), loses("b")},
		"the same ID, another name":  {hasTwo, steps(twin, removes("b")), false, strict, strict},
		"the default ID with a hint": {
			keepsDefault, creates("c", identity.DefaultKubeID, hinting("h")), false, strict, strict,
		},
		"back to the default ID": {
			steps(keepsDefault, creates("c", identity.DefaultKubeID, naming("old"))), removes("c"),
			false, strict, strict,
		},
	} {
		withPodScene(t, c.before, func(p *podScene) {
			p.unreadable = c.unreadable
			c.change(p)
			p.expect(name, c.want)
			p.restartMember()
			p.expect(name+", at a member that has not seen the entry", c.unseen)
		})
	}
}

func TestUnknownDigestsAndNewKeysAreStrict(t *testing.T) {
	for _, unreadable := range []bool{false, true} {
		withPodScene(t, nil, func(p *podScene) {
			p.unreadable = unreadable
			k := mainCluster()
			k.Issuer += "/new"
			p.State.Must(servertest.ErrOf(p.State.ReplaceKubeCluster(p.t.Context(), k)))
			p.expect("after the cluster's keys were replaced", strict)
		})

		for _, change := range []sceneStep{allowsAgentAccount, creates("a", defaultPath)} {
			withPodScene(t, nil, func(p *podScene) {
				p.unreadable, p.report.Entries[0].Digest = unreadable, nil
				change(p)
				p.restartMember()
				p.expect("without a digest", strict)
			})
		}
	}
}

func TestNewKeysAreStrictForAnAgentThatWasAway(t *testing.T) {
	replacesKeys := func(p *podScene) {
		k := mainCluster()
		k.Issuer += "/new"
		p.State.Must(servertest.ErrOf(p.State.ReplaceKubeCluster(p.t.Context(), k)))
	}
	for name, c := range map[string]struct {
		before, change sceneStep
		want           string
	}{
		"new keys":                   {nil, replacesKeys, strict},
		"and an entry with that ID":  {nil, steps(replacesKeys, creates("a", defaultPath)), strict},
		"an edit after earlier keys": {replacesKeys, allowsAgentAccount, harmless},
	} {
		for _, unreadable := range []bool{false, true} {
			withPodScene(t, c.before, func(p *podScene) {
				p.unreadable = unreadable
				c.change(p)
				p.restartMember()
				p.expect(name, c.want)
			})
		}
	}
}

func TestExpiredSVIDTakesNoOther(t *testing.T) {
	hasTwo := steps(creates("a", "/web"), creates("b", "/b"), denies("/b"), denies("/denied"))
	for name, c := range map[string]struct {
		change sceneStep
		want   string
	}{
		"no change":             {steps(), none},
		"its entry is deleted":  {removes("b"), harmless},
		"it gets another ID":    {updates("b", withPath("/c")), harmless},
		"it gets a denied ID":   {updates("b", withPath("/denied")), strict},
		"another ID is added":   {creates("c", "/c"), harmless},
		"the live one is taken": {removes("a"), strict},
	} {
		withPodScene(t, hasTwo, func(p *podScene) {
			p.report.Entries[1].Expired = true
			p.sendReport()
			c.change(p)
			p.expect(name, c.want)
		})
	}
}

func TestHeldEntriesFederateWhileLabelsAreUnreadable(t *testing.T) {
	with := func(td string) entryEdit { return func(e *identity.Entry) { e.FederatesWith = []string{td} } }
	before := steps(
		creates("a", "/web", with("held.org")), creates("b", "/b", selecting(otherLabel), with("other.org")),
	)
	withPodScene(t, before, func(p *podScene) {
		p.unreadable = true
		p.restartMember()
		if got := p.service.federatedWith(p.session); !slices.Equal(got, []string{"held.org"}) {
			t.Errorf("the agent gets the bundles of %v, want held.org", got)
		}

		p.session.takeMail()
		p.service.hub.Apply([]identity.Change{{Federation: "held.org"}})
		if !p.session.takeMail().bundles {
			t.Error("the agent is not told that the federation has changed")
		}
	})
}

func TestHarmlessChangesThatDoNotWait(t *testing.T) {
	for name, c := range map[string]struct {
		change sceneStep
		busy   bool // the line is full too
		want   string
	}{
		"a lifetime":             {updates("a", shorter), false, none},
		"an added identity":      {creates("b", "/b"), false, harmless},
		"an edit of the cluster": {allowsAgentAccount, false, harmless},
		"an addition, in line":   {creates("b", "/b"), true, none},
		"a replaced entry":       {steps(creates("b", "/{k8s:sa}", keeping("last")), removes("a")), true, harmless},
	} {
		withPodScene(t, creates("a", "/web", keeping(identity.DefaultLast)), func(p *podScene) {
			h := p.service.hub
			h.mu.Lock()
			for range floodEdits {
				h.countEdit()
			}
			if c.busy {
				h.line.told = maxTold
			}
			h.mu.Unlock()

			c.change(p)
			p.expect(name, c.want)
			time.Sleep(2 * floodPeriod) // the flood ends
		})
	}
}

func TestReplacementDoesNotSoftenAWaitingNotice(t *testing.T) {
	for _, waiting := range []verdict{
		{priority: minor}, {priority: prompt}, {priority: routine, strict: true}, {priority: pressing, strict: true},
	} {
		if got := waiting.and(verdict{priority: immediate}); got.strict != waiting.strict || got.priority != immediate {
			t.Errorf("%+v and a replacement = %+v, want a verdict that does not wait and is as strict", waiting, got)
		}
	}
}

// The issuer reads only so many entries for one pod. Beyond that, the pod keeps only what its own entries give.
func TestVeryManyEntriesThatSelectOnLabels(t *testing.T) {
	withPodScene(t, creates("a", "/web"), func(p *podScene) {
		p.unreadable = true
		for i := range 130 {
			p.create(fmt.Sprint(i), "/web", selecting(identity.Selector(fmt.Sprint(otherLabel, i))))
		}
		p.expect("after the entries were created", none)
		p.remove("a")
		p.expect("after the deletion", strict)
	})
}

func TestBlockedIDIsWithdrawnWhileLabelsAreUnreadable(t *testing.T) {
	withPodScene(t, creates("a", "/web"), func(p *podScene) {
		p.unreadable = true
		block := revocation.Record{ID: "spiffe://example.org/web", CreatedAt: p.Now, BlockUntil: p.Now.Add(time.Hour)}
		block.Before, block.ExpiresAt = p.Now, block.BlockUntil
		p.State.Must(servertest.ErrOf(p.State.Revoke(p.t.Context(), block)))
		p.restartMember()
		p.expect("after the block", strict)
	})
}
