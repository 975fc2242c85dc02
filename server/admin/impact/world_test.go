package impact

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/checks/recentuse"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

const home = "spiffe://example.org/"

// world is a member with a real store, issuance and memory. Its workloads and their labels are made up.
type world struct {
	*Service
	*servertest.Member
	running   [][]identity.Selector
	labels    map[string][]identity.Selector // by the pod's UID; absent: they are not cached
	held      []*nodev1.HeldSecret
	others    []peers.MemberStatus // none of them answers
	rehearsed int
}

func newWorld(t *testing.T, lines string) *world {
	w := &world{Member: servertest.NewMember(t).WithAuthorities(), labels: map[string][]identity.Selector{}}
	memory := recentuse.New(recentuse.Config{
		Now:     w.Self.Now,
		ReadLog: func(context.Context, audit.Filter, func(*audit.Record)) []string { return nil },
	})
	go memory.Run(t.Context())
	memory.Recall(t.Context())

	issuer := issuance.New(issuance.Config{Self: w.Self, CA: w.CA, Pods: cachedLabels{w: w}})
	w.Service = New(Config{
		Self: w.Self, Cluster: w, State: w.State, Worked: memory, Workloads: w.workloadsWith,
		HeldSecrets: func() []*nodev1.HeldSecret { return w.held },
		IssuerFor: func(v *view.View) Issuer {
			return issuer.With(viewedState{v, storedState{w.State}}, grantsAll{w: w}, nil)
		},
	})
	for line := range strings.SplitSeq(lines, "; ") {
		w.add(strings.Fields(line))
	}
	return w
}

type viewedState struct {
	*view.View
	storedState
}

type storedState struct{ *storetest.State }

type grantsAll struct {
	issuance.Access
	w *world
}

func (g grantsAll) CheckGrant(*identity.Entry, spiffeid.ID, []identity.Selector) error {
	g.w.rehearsed++
	return nil
}

type cachedLabels struct {
	issuance.Pods
	w *world
}

func (c cachedLabels) KnownFacts(_, _, podUID string) ([]identity.Selector, bool) {
	labels, known := c.w.labels[podUID]
	return labels, known
}

func (w *world) Members() []peers.MemberStatus { return w.others }

func (w *world) Dial(context.Context, identity.Member) (*grpc.ClientConn, error) {
	return nil, errors.New("it is down")
}

func (w *world) workloadsWith(lists [][]identity.Selector) (out [][]identity.Selector) {
	for _, sel := range w.running {
		if slices.ContainsFunc(lists, func(list []identity.Selector) bool { return identity.Subset(list, sel) }) {
			out = append(out, sel)
		}
	}
	return out
}

// selectors puts all processes on the machines with one label, because an entry must say where it applies.
func (w *world) selectors(text string) []identity.Selector {
	if strings.HasPrefix(text, "unix:") {
		text += ",agent:label:role:app"
	}
	sel, err := identity.ParseSelectors(strings.Split(text, ","))
	w.State.Must(err)
	return sel
}

func full(name string) string {
	if strings.HasPrefix(name, "spiffe://") {
		return name
	}
	return home + name
}

// add stores a record (see parse), or takes one of these. Names are relative to the trust domain.
//
//	process SELECTOR,...
//	pod SERVICE-ACCOUNT [LABEL-SELECTOR,...|uncached]
//	call FROM TO PORT [METHOD PATH]
//	outside FROM SERVICE PORT INTENTION
//	read NAME SECRET
func (w *world) add(words []string) {
	ctx := w.T.Context()
	switch words[0] {
	case "process":
		w.running = append(w.running, w.selectors(words[1]))
	case "pod":
		w.addPod(words[1], strings.Join(words[2:], ""))
	case "call", "outside":
		w.addCall(words)
	case "read":
		w.cfg.Worked.Note(&audit.Event{
			Action: audit.ReadSecret, Outcome: audit.OK, Subjects: []string{words[2], full(words[1])},
		})
	default:
		switch r := w.parse(words).(type) {
		case *identity.Entry:
			w.State.Must(servertest.ErrOf(w.State.CreateEntry(ctx, w.Now, *r)))
		case *identity.Intention:
			w.State.Must(servertest.ErrOf(w.State.CreateIntention(ctx, w.Now, *r)))
		case *secret.Policy:
			w.State.Must(servertest.ErrOf(w.State.SetSecretPolicy(ctx, *r, true)))
		case *identity.KubeCluster:
			w.State.Must(servertest.ErrOf(w.State.PutKubeCluster(ctx, *r, false)))
		}
	}
}

func (w *world) addPod(account, labels string) {
	uid := strconv.Itoa(len(w.running))
	w.running = append(w.running, w.selectors("k8s:cluster:main,k8s:ns:shop,k8s:pod-uid:"+uid+",k8s:sa:"+account))
	switch labels {
	case "":
		w.labels[uid] = nil
	case "uncached":
	default:
		w.labels[uid] = w.selectors(labels)
	}
}

func (w *world) addCall(words []string) {
	port, err := strconv.ParseUint(words[3], 10, 16)
	w.State.Must(err)
	f := identity.Flow{Kind: identity.TrafficConnection, From: full(words[1]), To: full(words[2]), Port: uint16(port)}
	if words[0] == "outside" {
		f = identity.Flow{Kind: identity.TrafficOutside, To: f.From, Peer: words[2], Port: f.Port, Rule: words[4]}
	} else if len(words) > 4 {
		f.Kind, f.Method, f.Path = identity.TrafficRequest, words[4], words[5]
	}
	w.cfg.Worked.Note(new(audit.ConnectEvent(identity.Traffic{Flow: f, Count: 1, First: w.Now, Last: w.Now})))
}

// parse reads one of these:
//
//	entry ID NAME SELECTOR,...
//	rule ID ACTION FROM TO [PORT] [/PATH] [shadow]
//	policy PREFIX NAME allow|deny|guarded
//	cluster DEFAULT-ID
func (w *world) parse(words []string) any {
	switch words[0] {
	case "entry":
		return &identity.Entry{ID: words[1], SPIFFEID: full(words[2]), Selectors: w.selectors(words[3])}
	case "policy":
		return &secret.Policy{
			Prefix: words[1], ID: identity.Pattern(full(words[2])), Can: []secret.Capability{secret.Read},
			Deny: words[3] == "deny", Guarded: words[3] == "guarded",
		}
	case "cluster":
		return &identity.KubeCluster{
			Name: "main", Issuer: "https://main", Audience: "a", JWKS: []byte(`{"keys":[]}`), DefaultID: words[1],
		}
	}

	r := &identity.Intention{
		ID: words[1], Action: identity.Action(words[2]),
		From: identity.Pattern(full(words[3])), To: identity.Pattern(full(words[4])),
	}
	for _, word := range words[5:] {
		if port, err := strconv.ParseUint(word, 10, 16); err == nil {
			r.Ports = append(r.Ports, uint16(port))
		} else if word == "shadow" {
			r.Shadow = true
		} else {
			r.HTTP = append(r.HTTP, identity.HTTPMatch{Path: word})
		}
	}
	return r
}

// view reads the records to put, and these deletions: -entry ID, -rule ID, -policy PREFIX NAME, -cluster, -secret NAME.
func (w *world) view(lines string) *view.View {
	var changes []view.Change
	for line := range strings.SplitSeq(lines, "; ") {
		words := strings.Fields(line)
		kind, deletes := strings.CutPrefix(words[0], "-")

		var c view.Change
		switch kind {
		case "entry":
			c = stored(w.State.Entry(words[1]))
		case "rule":
			c = stored(w.State.Intention(words[1]))
		case "policy":
			c = stored(w.State.SecretPolicy(words[1], identity.Pattern(full(words[2]))))
		case "cluster":
			c = stored(w.State.KubeCluster("main"))
		case "secret":
			c.Old = &secret.Secret{Name: words[1]}
		}
		if !deletes {
			c.New = w.parse(words)
		}
		changes = append(changes, c)
	}
	return view.New(w.State, changes...)
}

func stored[T any](record *T, exists bool) view.Change {
	if !exists {
		return view.Change{}
	}
	return view.Change{Old: record}
}
