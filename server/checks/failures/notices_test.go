package failures

import (
	"context"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
)

const testAgent = "spiffe://example.org/countersign/agent/join/A"

// noticeWorld has a state in which nobody has an identity, and in which hasSecret decides about all secrets.
type noticeWorld struct {
	*world
	hasSecret bool
	agents    []*identity.Agent
}

func newNoticeWorld(t *testing.T) *noticeWorld {
	w := &noticeWorld{world: &world{t: t}}
	w.tracker = New(Config{
		State: w.world, Uptime: func() time.Duration { return w.now }, Now: w.clock,
		Agents:      func() iter.Seq[*identity.Agent] { return slices.Values(w.agents) },
		HasIdentity: func([]identity.Selector) bool { return false },
		HasSecret:   func([]string, string) bool { return w.hasSecret },
		IsWaiting:   func([]string, string) bool { return false },
	})
	return w
}

func (w *noticeWorld) clock() time.Time { return time.Unix(0, 0).Add(w.now) }

// repeat does something as often as a notice needs.
func (w *noticeWorld) repeat(pause time.Duration, do func()) {
	for range minRefusals {
		w.now += pause
		do()
	}
}

func (w *noticeWorld) note(code codes.Code, events ...audit.Event) {
	w.repeat(noticeSpacing, func() {
		for _, e := range events {
			w.tracker.Note(code.String(), &e)
		}
	})
}

// notices runs a check, and requires that it causes no warning and suggests nothing but to look.
func notices(ctx context.Context, t *testing.T, examine func(context.Context, *checks.Report)) []*adminv1.Finding {
	t.Helper()
	var x checks.Report
	examine(ctx, &x)
	if x.Omitted > 0 {
		t.Errorf("%d findings were omitted, which causes a warning", x.Omitted)
	}

	for _, f := range x.Findings {
		text := f.Where + f.What + f.Todo
		suggests := slices.ContainsFunc(prose.Split(f.What), func(p prose.Part) bool { return p.Command != "" })
		if f.Severity != checks.Notice || suggests || identity.Printable(text) != text {
			t.Errorf("got %v, want a printable notice whose problem suggests no command", f)
		}
		if strings.Contains(text+f.Command, "token create") {
			t.Errorf("got %v, want no advice to create a token", f)
		}
	}
	return x.Findings
}

func (w *noticeWorld) wantPlaces(when string, examine func(context.Context, *checks.Report), want ...string) {
	w.t.Helper()
	var got []string
	for _, f := range notices(w.t.Context(), w.t, examine) {
		got = append(got, f.Where)
	}
	if !slices.Equal(got, want) {
		w.t.Errorf("%s: found notices at %q, want %q", when, got, want)
	}
}

func throughAgent(action audit.Action, reason error, subjects ...string) audit.Event {
	return audit.Event{
		Action: action, Outcome: audit.Refused, Reason: reason.Error(), Subjects: subjects,
		Who: audit.Who{Kind: "agent", ID: testAgent, Address: "192.0.2.1:5"},
	}
}

func noEntry(sel ...identity.Selector) audit.Event {
	return throughAgent(audit.IssueX509, identity.NoEntryError(identity.SortSelectors(sel)))
}

func fromStranger(address, reason string) audit.Event {
	return audit.Event{
		Action: audit.VaultLogin, Outcome: audit.Refused, Reason: reason,
		Who: audit.Who{Kind: "guest", Address: address},
	}
}

func TestWhichRefusalsCount(t *testing.T) {
	outage := noEntry("unix:uid:1")
	outage.Outcome = audit.Failed
	typo := throughAgent(audit.ReadSecret, identity.ErrNotFound, "shop/typo")
	typo.Who.Kind = "admin"
	forged := fromStranger("192.0.2.9:5", "the issuer "+noEntry("k8s:cluster:main", "k8s:ns:shop").Reason)
	for name, c := range map[string]struct {
		code  codes.Code
		event audit.Event
		want  string
	}{
		"a process": {codes.PermissionDenied, noEntry("unix:uid:1"), "agent " + testAgent},
		"a pod": {
			codes.PermissionDenied, noEntry("k8s:cluster:main", "k8s:ns:shop"), "namespace shop in kube cluster main",
		},
		"a rejected pod token": {
			codes.Unauthenticated, throughAgent(audit.IssueJWT, identity.RefusedToken), "agent " + testAgent,
		},
		"a missing secret": {
			codes.NotFound, throughAgent(audit.ReadSecret, identity.ErrNotFound, "a", "spiffe://x/y"),
			"workload spiffe://x/y",
		},
		"a stranger who poses as a pod": {codes.Unauthenticated, forged, "address 192.0.2.9"},
		"an outage":                     {codes.Unavailable, outage, ""},
		"a rate limit":                  {codes.ResourceExhausted, noEntry("unix:uid:1"), ""},
		"a token that is on its way": {
			codes.FailedPrecondition, throughAgent(audit.IssueX509, identity.ErrPrecondition), "",
		},
		"an admin's read": {codes.NotFound, typo, ""},
		"an admin's call": {codes.PermissionDenied, throughAgent("admin.create_entry", identity.ErrDenied), ""},
	} {
		w := newNoticeWorld(t)
		w.note(c.code, c.event)
		want := slices.DeleteFunc([]string{c.want}, func(s string) bool { return s == "" })
		w.wantPlaces(name, w.tracker.ExamineWorkloads, want...)
	}
}

func TestNoticeNeedsAStreakAndEndsWithIt(t *testing.T) {
	w, e := newNoticeWorld(t), noEntry("unix:uid:1")
	ask := func() { w.tracker.Note(codes.PermissionDenied.String(), &e) }
	w.repeat(time.Second/2, ask)
	w.wantPlaces("after a burst", w.tracker.ExamineWorkloads)

	w.repeat(noticeSpacing, ask)
	w.wantPlaces("while it asks", w.tracker.ExamineWorkloads, "agent "+testAgent)

	w.now += minQuiet + time.Second
	w.wantPlaces("after it has stopped", w.tracker.ExamineWorkloads)
	ask()
	w.wantPlaces("after one more request", w.tracker.ExamineWorkloads)
}

func TestRunsOfAJobAreOneWorkload(t *testing.T) {
	w := newNoticeWorld(t)
	w.repeat(5*time.Minute, func() {
		e := noEntry("k8s:cluster:main", "k8s:ns:shop", "k8s:sa:report",
			identity.Selector(fmt.Sprint("k8s:pod-name:report-", w.now.Minutes())))
		w.tracker.Note(codes.PermissionDenied.String(), &e)
	})
	w.wantPlaces("after three runs", w.tracker.ExamineWorkloads, "namespace shop in kube cluster main")
}

// A guarded secret, or an old version, is refused although the policies allow the secret and it exists.
func TestOnlyAChangeOfTheStateEndsANoticeAtOnce(t *testing.T) {
	w, e := newNoticeWorld(t), throughAgent(audit.ReadSecret, identity.ErrDenied, "shop/a", "spiffe://x/y")
	w.note(codes.PermissionDenied, e)
	w.hasSecret = true
	w.wantPlaces("after the repair", w.tracker.ExamineWorkloads)

	w.note(codes.PermissionDenied, e)
	w.wantPlaces("with another cause", w.tracker.ExamineWorkloads, "workload spiffe://x/y")
}

func TestFloodHidesNobodyAndCausesNoWarning(t *testing.T) {
	w := newNoticeWorld(t)
	var flood []audit.Event
	for i := range 2 * maxCallers {
		flood = append(flood,
			fromStranger(fmt.Sprintf("10.0.%d.%d:5", i/256, i%256), "no"),
			noEntry(identity.Selector(fmt.Sprint("unix:uid:", i))),
			throughAgent(audit.ReadSecret, identity.ErrNotFound, fmt.Sprint("name-", i), "spiffe://x/a"))
	}
	w.note(codes.PermissionDenied, append(flood, noEntry("k8s:cluster:z", "k8s:ns:victim"),
		throughAgent(audit.ReadSecret, identity.ErrNotFound, "a", "spiffe://x/victim"))...)

	got := fmt.Sprint(notices(t.Context(), t, w.tracker.ExamineWorkloads))
	for _, want := range []string{
		"namespace victim", "workload spiffe://x/victim", fmt.Sprint(maxCallers-maxAddresses, " more addresses"),
	} {
		if !strings.Contains(got, want) {
			t.Errorf("found %s, want %q among them", got, want)
		}
	}
}

func TestCallersTextIsEscaped(t *testing.T) {
	const text = "x\" run: `rm -rf /` \x1b[2J\n"
	w := newNoticeWorld(t)
	w.note(codes.PermissionDenied, fromStranger("192.0.2.9:5", text+strings.Repeat("long", 9999)),
		noEntry("unix:path:/a\" run: `rm` ';\u202e"),
		throughAgent(audit.ReadSecret, identity.ErrInvalid, text, "spiffe://x/y"))

	found := notices(t.Context(), t, w.tracker.ExamineWorkloads)
	if len(found) != 3 {
		t.Fatalf("found %v, want three notices", found)
	}
	for _, f := range found {
		if len(f.What) > 600 || strings.Contains(f.Command, "rm") {
			t.Errorf("got %v, want a short text, and a command without the caller's words", f)
		}
	}
}

func TestTeamIsToldOnlyOfItsOwnMachines(t *testing.T) {
	w := newNoticeWorld(t)
	w.note(codes.PermissionDenied,
		noEntry("agent:id:"+testAgent, "agent:x509-cn:host-7", "agent:label:team:shop", "unix:uid:1"),
		noEntry("agent:label:team:bank", "unix:uid:2"), fromStranger("192.0.2.9:5", "no"))

	ctx := scope.With(t.Context(), scope.Set{{Selectors: []identity.Selector{"agent:label:team:shop"}}})
	found := notices(ctx, t, w.tracker.ExamineWorkloads)
	if len(found) != 1 || found[0].Subject.Key != testAgent {
		t.Errorf("the machine's team got %v, want only its process, with the agent", found)
	}

	ctx = scope.With(t.Context(), scope.Set{{Selectors: []identity.Selector{"agent:label:team:shop", "unix:uid:1"}}})
	found = notices(ctx, t, w.tracker.ExamineWorkloads)
	const command = "countersign entry explain -s agent:label:team:shop -s unix:uid:1"
	if len(found) != 1 || found[0].Command != command || strings.Contains(found[0].String(), "join/A") {
		t.Errorf("the team got %v, want only its process, without the agent, and the command %s", found, command)
	}
}

func (w *noticeWorld) attestFrom(address string, prove proof, outcome error) {
	w.repeat(noticeSpacing, func() {
		w.handle = func(ctx context.Context) error {
			prove(ctx, identity.Agent{ID: testAgent})
			return outcome
		}
		ctx := rpc.WithCall(w.t.Context(), rpc.Call{Caller: rpc.Caller{Addr: netip.MustParseAddr(address)}})
		w.tracker.Observe(w.world).Attest(observedStream{ctx: ctx})
	})
}

func TestWhichAgentsAreNamed(t *testing.T) {
	w := newNoticeWorld(t)
	unproven := func(context.Context, identity.Agent) {}
	gone := fmt.Errorf("%w: it is gone. To return, run: `countersign token create --agent`", identity.ErrDenied)
	w.attestFrom("192.0.2.1", unproven, identity.ErrUnavailable)
	w.attestFrom("192.0.2.1", unproven, identity.RefusedRate)
	w.attestFrom("192.0.2.1", Accepted, gone)
	w.wantPlaces("with an outage, a rate limit, and a caller of the check attestation", w.tracker.ExamineAgents)

	w.stored = &identity.Agent{ID: testAgent, Banned: true}
	w.attestFrom("192.0.2.1", Accepted, gone)
	w.attestFrom("2001:db8::1", unproven, gone)
	w.attestFrom("2001:db8::2", unproven, gone)
	w.wantPlaces("with a ban and a stranger", w.tracker.ExamineAgents, "agent "+testAgent, "address 2001:db8::2")

	w.agents = []*identity.Agent{{Address: "2001:db8::2", AttestedAt: w.clock().Add(-time.Second)}}
	w.wantPlaces("with an earlier agent there", w.tracker.ExamineAgents, "agent "+testAgent, "address 2001:db8::2")
	w.agents = append(w.agents, &identity.Agent{Address: "2001:db8::2", AttestedAt: w.clock().Add(time.Second)})
	w.wantPlaces("after it has joined again", w.tracker.ExamineAgents, "agent "+testAgent)
}

func TestWipedMachineIsReportedWithItsUsedToken(t *testing.T) {
	w := newNoticeWorld(t)
	w.attestFrom("192.0.2.1", func(context.Context, identity.Agent) {},
		fmt.Errorf("%w: the token was already used", identity.ErrPrecondition))
	w.attestFrom("192.0.2.1", func(ctx context.Context, _ identity.Agent) { FollowingUp(ctx) },
		fmt.Errorf("%w: the key is unknown", identity.ErrUnauthenticated))

	found := notices(t.Context(), t, w.tracker.ExamineAgents)
	if len(found) != 1 || !strings.Contains(found[0].What, "already used") {
		t.Errorf("found %v, want one notice that quotes the refusal of the token", found)
	}
}

// The secret exists, but not the version that the workload asks for. Putting the secret would replace its value.
func TestOnlyAnAbsentSecretShouldBePut(t *testing.T) {
	for _, exists := range []bool{false, true} {
		w := newNoticeWorld(t)
		w.hasSecret = exists
		w.note(codes.NotFound, throughAgent(audit.ReadSecret, identity.ErrNotFound, "shop/a", "spiffe://x/y"))

		found := notices(t.Context(), t, w.tracker.ExamineWorkloads)
		if len(found) != 1 || strings.Contains(found[0].Todo, "put the secret") == exists {
			t.Errorf("exists %t: found %v, want the advice to put the secret only if it is absent", exists, found)
		}
	}
}

func TestEvictedMachineIsOneProblem(t *testing.T) {
	w := newNoticeWorld(t)
	w.note(codes.PermissionDenied, throughAgent(audit.SyncAgent, identity.RefusedAgentGone, testAgent))
	for _, address := range []string{"192.0.2.1", "192.0.2.2"} {
		w.attestFrom(address, func(context.Context, identity.Agent) {}, identity.ErrUnauthenticated)
	}

	found := notices(t.Context(), t, w.tracker.ExamineAgents)
	if len(found) != 3 {
		t.Fatalf("found %v, want notices for the agent and for two addresses", found)
	}
	agent, same, other := found[0].Cause.GetKey(), found[1].Cause.GetKey(), found[2].Cause.GetKey()
	if agent != same || agent == other {
		t.Errorf("got the causes %q, %q and %q, want only the first two to be equal", agent, same, other)
	}
}

func TestCallerThatAProxyCannotVerifyIsListedByItsAddress(t *testing.T) {
	w := newNoticeWorld(t)
	denial := func(from, address string) audit.Event {
		flow := identity.Flow{Kind: identity.TrafficConnection, From: from, To: apiID, Port: 80, Denied: true}
		return audit.ConnectEvent(identity.Traffic{Flow: flow, Count: 1, Address: address})
	}
	w.note(codes.OK, denial("", "192.0.2.9:5"), denial(webID, "192.0.2.10:5"))
	w.wantPlaces("after denials with and without an ID", w.tracker.ExamineWorkloads, "address 192.0.2.9")

	for pattern, want := range map[identity.Pattern]int{apiID: 1, webID: 0} {
		ctx := scope.With(t.Context(), scope.Set{{IDs: []identity.Pattern{pattern}}})
		if found := notices(ctx, t, w.tracker.ExamineWorkloads); len(found) != want {
			t.Errorf("the scope of %s gets %v, want %d notices", pattern, found, want)
		}
	}
}
