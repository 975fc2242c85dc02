package admin

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func waitingGate(n int) *adminv1.Gate {
	g := &adminv1.Gate{Ready: 3, Total: uint32(3 + n), Open: n == 0}
	for i := range n {
		g.Waiting = append(g.Waiting, &adminv1.Gate_Waiting{Name: fmt.Sprint("node-", i), Because: "it is away"})
	}
	return g
}

// TestRotationLines uses only what a member of 0.5.0 sends. The lines must not grow with the fleet.
func TestRotationLines(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	in := func(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(now.Add(d)) }
	many := waitingGate(7)
	many.More = 20000
	for _, c := range []struct {
		r    *adminv1.Rotation
		want string
	}{
		{&adminv1.Rotation{Phase: "rolledback", NewAuthority: "aa"}, "Rolled back: the new authority was discarded"},
		{&adminv1.Rotation{Phase: "rolledback"}, "Rolled back: the rotation ended without changing an authority"},
		{
			&adminv1.Rotation{
				Phase: "activate", NotBefore: in(time.Hour), Gate: &adminv1.Gate{Open: true, Ready: 1, Total: 1},
			},
			"Step 2 of 3: waiting for the scheduled time to activate the new authority\n" +
				"  Earliest activation: 2030-01-01T13:00:00Z (within 1 hour)",
		},
		{
			&adminv1.Rotation{Phase: "prepare", Problem: "no leader"},
			"Step 1 of 3: creating the new authority\n  Problem: No leader.",
		},
		{&adminv1.Rotation{Phase: "revoke", Deadline: in(time.Hour), Gate: &adminv1.Gate{
			Ready: 1, Total: 3, Svids: 1, Waiting: []*adminv1.Gate_Waiting{
				{Name: "m2", Because: "it lasts", Until: in(42 * time.Minute)},
				{Name: "m3", Because: "it outlasts the deadline", Until: in(2 * time.Hour)},
				{Name: "settling", Because: "workloads need time"},
			},
		}}, `Step 3 of 3: waiting for SVIDs from the old authority to be replaced or expire
  Deadline: 2030-01-01T13:00:00Z (within 1 hour)
  Old SVIDs left: 1
  Waiting for: m2: it lasts
    Wait ends by: 2030-01-01T12:42:00Z (within 42 minutes)
  Waiting for: m3: it outlasts the deadline
  Waiting because: workloads need time (settling)`},
		{&adminv1.Rotation{Phase: "activate", Gate: many, Deadline: in(-time.Hour)},
			`Step 2 of 3: waiting until everyone trusts the new authority
  Deadline: 2030-01-01T11:00:00Z (passed)
  Waiting for: node-0: it is away
  Waiting for: node-1: it is away
  Waiting for: node-2: it is away
  Waiting for: node-3: it is away
  Waiting for: node-4: it is away
  Waiting for: 20002 more`},
	} {
		if got := strings.Join(rotationLines(c.r, now), "\n"); got != c.want {
			t.Errorf("got\n%s\nwant\n%s", got, c.want)
		}
	}
}

func TestRotationReasons(t *testing.T) {
	for stored, want := range map[string]string{
		"by uid 1000":                             "started by uid 1000",
		"by uid 0 (logged in as uid 1000)":        "started by root (logged in as uid 1000)",
		"authority aa is compromised, says uid 0": "authority aa was reported as compromised by root",
		"the authority above it, aa, ends":        "upstream authority aa is being replaced",
		"a reason of a newer member":              "a reason of a newer member",
	} {
		if got := describeReason(stored); got != want {
			t.Errorf("%q: got %q, want %q", stored, got, want)
		}
	}
}

// obedientTrust accepts every change.
type obedientTrust struct {
	adminv1.UnimplementedTrustServer
}

func (obedientTrust) Rotate(context.Context, *adminv1.RotateRequest) (*adminv1.Rotation, error) {
	return &adminv1.Rotation{Kind: "x509", Phase: "prepare", OldAuthority: "aa"}, nil
}

func (obedientTrust) Rollback(context.Context, *adminv1.RollbackRequest) (*adminv1.Rotation, error) {
	return &adminv1.Rotation{Kind: "x509", Phase: "revoke", NewAuthority: "aa", OldAuthority: "bb"}, nil
}

func (obedientTrust) TaintAuthority(context.Context, *adminv1.AuthorityRequest) (*adminv1.AuthorityResponse, error) {
	return &adminv1.AuthorityResponse{Kind: "x509", Id: "aa", State: "tainted"}, nil
}

func (obedientTrust) GetRotation(_ context.Context, req *adminv1.RotationRequest) (*adminv1.RotationList, error) {
	if req.Kind == "jwt" {
		return &adminv1.RotationList{}, nil
	}
	return &adminv1.RotationList{Held: &adminv1.AuthorityResponse{Id: "aa", Gate: waitingGate(1)}}, nil
}

func TestRotationStatusShowsAHeldAuthority(t *testing.T) {
	socket := serveOnSocket(t, &adminv1.Trust_ServiceDesc, obedientTrust{})
	for kind, want := range map[string]bool{"x509": true, "jwt": false} {
		_, out, _ := runAlone(t, []string{"bundle", "status", "--kind", kind, "--socket", socket})
		if got := strings.Contains(out, "node-0: it is away"); got != want {
			t.Errorf("%s: got %q, want the waiter shown: %t", kind, out, want)
		}
	}
}

func TestRotationConfirmations(t *testing.T) {
	const started = "Started the rotation of x509 authority aa. It continues automatically. To follow it, run:\n" +
		"  countersign bundle status --kind x509 --watch\n"
	socket := serveOnSocket(t, &adminv1.Trust_ServiceDesc, obedientTrust{})
	for args, want := range map[string]struct{ start, errOut string }{
		"bundle rotate":             {"Kind:", started},
		"bundle rollback":           {"Kind:", "Rolled back to x509 authority aa\n"},
		"authority taint":           {"Authority:", "Tainted x509 authority aa\n"},
		"authority taint --dry-run": {"Dry run: nothing was changed\n", ""},
		"bundle rotate --dry-run":   {"Dry run: nothing was changed\n", ""},
		"bundle rotate -o json":     {"{", ""},
	} {
		_, out, errOut := runAlone(t, strings.Fields(args+" --socket "+socket))
		if !strings.HasPrefix(out, want.start) {
			t.Errorf("%s: got %q, want it to begin with %q", args, out, want.start)
		}
		if errOut != want.errOut {
			t.Errorf("%s: got %q on standard error, want %q", args, errOut, want.errOut)
		}
	}
}

// oldMember lists its authorities as release 0.11.0 did, without their algorithm.
type oldMember struct {
	adminv1.UnimplementedAdminServer
}

func (oldMember) ListAuthorities(context.Context, *adminv1.Empty) (*adminv1.ListAuthoritiesResponse, error) {
	return &adminv1.ListAuthoritiesResponse{
		Authorities: []*adminv1.ListAuthoritiesResponse_Authority{{Id: "aa", Kind: "x509"}},
	}, nil
}

func TestFlagsThatAnOldMemberWouldIgnore(t *testing.T) {
	socket := serveOnSocket(t, &adminv1.Admin_ServiceDesc, oldMember{})
	for args, want := range map[string]bool{
		"bundle rotate --algorithm ec-p384": true,
		"bundle rollback --now":             true,
		"bundle rotate":                     false,
		"bundle rollback":                   false,
	} {
		_, _, errOut := runAlone(t, strings.Fields(args+" --socket "+socket))
		if got := strings.Contains(errOut, "member is too old for --"); got != want {
			t.Errorf("%s: got %q, want a refusal of the flag: %t", args, errOut, want)
		}
	}
}

func TestStuckRotationAtFollower(t *testing.T) {
	now := time.Now()
	earlier, later := timestamppb.New(now.Add(-time.Hour)), timestamppb.New(now.Add(time.Hour))
	for name, c := range map[string]struct {
		r    *adminv1.Rotation
		want bool
	}{
		"stuck":         {&adminv1.Rotation{Phase: "prepare", PhaseAt: earlier}, true},
		"at the leader": {&adminv1.Rotation{Phase: "prepare", PhaseAt: earlier, Problem: "no key"}, false},
		"just started":  {&adminv1.Rotation{Phase: "prepare", PhaseAt: timestamppb.New(now)}, false},
		"scheduled":     {&adminv1.Rotation{Phase: "activate", PhaseAt: earlier, NotBefore: later}, false},
		"waiting":       {&adminv1.Rotation{Phase: "activate", PhaseAt: earlier, Gate: waitingGate(1)}, false},
		"done":          {&adminv1.Rotation{Phase: "done", PhaseAt: earlier}, false},
	} {
		text := fmt.Sprint(rotationTable(c.r, now).Rows)
		if got := strings.Contains(text, "countersign check"); got != c.want {
			t.Errorf("%s: suggests a check = %t, want %t in %s", name, got, c.want, text)
		}
	}
}

func TestRotationPicture(t *testing.T) {
	full, none := strings.Repeat("#", 30), strings.Repeat(".", 30)
	half := strings.Repeat("#", 15) + strings.Repeat(".", 15)
	more := waitingGate(6)
	for _, c := range []struct {
		r    *adminv1.Rotation
		want []string
	}{
		{
			&adminv1.Rotation{Phase: "prepare"},
			[]string{"prepare   [" + none + "] ", "activate  [" + none + "] ", "revoke    [" + none + "] "},
		},
		{&adminv1.Rotation{Phase: "activate", Gate: waitingGate(3), Problem: "no leader"}, []string{
			"prepare   [" + full + "] done", "activate  [" + half + "] ", "revoke    [" + none + "] ",
		}},
		{
			&adminv1.Rotation{Phase: "revoke", Gate: &adminv1.Gate{Ready: 0, Total: 0, Svids: 4}},
			[]string{"prepare   [" + full + "] done", "activate  [" + full + "] done", "revoke    [" + none + "] "},
		},
		{
			&adminv1.Rotation{Phase: "done"},
			[]string{"prepare   [" + full + "] done", "activate  [" + full + "] done", "revoke    [" + full + "] done"},
		},
		{
			&adminv1.Rotation{Phase: "activate", Gate: more},
			[]string{
				"prepare   [" + full + "] done",
				"activate  [" + strings.Repeat("#", 10) + strings.Repeat(".", 20) + "] ",
				"revoke    [" + none + "] ",
			},
		},
	} {
		now := time.Now()
		c.want = append(c.want, rotationLines(c.r, now)...)
		if got := rotationFrame(c.r, now); strings.Join(got, "\n") != strings.Join(c.want, "\n") {
			t.Errorf("%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(c.want, "\n"))
		}
	}
}

// TestRotationProgress checks that output other than a terminal gets each change exactly once.
func TestRotationProgress(t *testing.T) {
	var out bytes.Buffer
	p := newRotationProgress(&out)
	r := &adminv1.Rotation{Kind: "x509", Phase: "activate", Gate: waitingGate(1)}
	for range 3 {
		p.show(r)
	}
	p.note("asking again")
	p.show(&adminv1.Rotation{Kind: "x509", Phase: "done"})
	p.end()
	if got, want := out.String(),
		"Step 2 of 3: waiting until everyone trusts the new authority\n"+
			"  Waiting for: node-0: it is away\n"+
			"asking again\nDone: the old authority is no longer trusted\n"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
	// On a terminal, the previous frame is erased first.
	out.Reset()
	p = &rotationProgress{w: &out, bar: true}
	p.show(r)
	p.show(r)
	if got := out.String(); strings.Count(got, "\x1b[5A\x1b[J") != 1 || strings.Count(got, "node-0") != 2 {
		t.Errorf("%q", got)
	}
}

func TestWatchOpensOnlyWithTasks(t *testing.T) {
	r := &adminv1.Rotation{Taint: true, Holders: []*adminv1.TrustHolder{
		{Kind: "agent", Group: true, Agents: 2, State: "not yet", Why: "connected"},
		{Kind: "agent", Name: "db-1", Agents: 1, State: "not yet", Why: "not connected", Todo: "reconnect the agent"},
		{Kind: "partner", Name: "b.test", State: "cannot know"},
	}}
	const task = "Not updated yet: agent db-1: not connected\n  To do: Reconnect the agent\n" +
		"Unconfirmed: federated trust domain b.test\n"

	var start, end bytes.Buffer
	printTasks(&start, r)
	if start.String() != task {
		t.Errorf("the watch opens with %q, want %q", &start, task)
	}
	printHolders(&end, r)
	if want := "Agents up to date: 0 of 3\nNot updated yet: 2 agents: connected\n" + task; end.String() != want {
		t.Errorf("the watch ends with %q, want %q", &end, want)
	}
}

func TestRotationTable(t *testing.T) {
	at := timestamppb.New(time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC))
	r := &adminv1.Rotation{
		Kind: "x509", Phase: "activate", NewAuthority: "bb", OldAuthority: "aa", Why: "by uid 0", StartedAt: at,
		PhaseAt: at, NotBefore: at, Deadline: at,
		Ignore: []string{"m2", "m3"}, Problem: "no leader", Gate: waitingGate(1),
	}
	r.Gate.Svids, r.Gate.More = 9, 2
	r.Holders = []*adminv1.TrustHolder{
		{Kind: "agent", Name: "(2 of them)", Group: true, Agents: 2, State: "has it"},
		{Kind: "agent", Name: "(1 of them)", Group: true, Agents: 1, State: "not yet"},
		{
			Kind: "agent", Name: "db-1", Agents: 1, State: "cannot know",
			Todo: "use the pin from: `countersign bundle show`",
		},
	}
	var rows []string
	for _, row := range rotationTable(r, at.AsTime().Add(time.Minute)).Rows {
		rows = append(rows, strings.Join(row, "="))
	}
	got := strings.Join(rows, "\n")
	for _, want := range []string{
		"Phase:=activate\nStep 2 of 3:=waiting until everyone trusts the new authority", "Z (1 minute ago)",
		"New authority:=bb", "Old authority:=aa", "Started by:=root", "Earliest activation:=", "Deadline:=",
		"Not waiting for:=m2 m3", "Problem:=no leader", "Conditions met:=3 of 4\nOld SVIDs left:=9",
		"Waiting for:=node-0: it is away", "Waiting for:=2 more",
		"Agents up to date:=2 of 4\nNot updated yet:=1 agent\nUnconfirmed:=agent db-1",
		"To do:=Use the pin from:\n =  countersign bundle show",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in\n%s", want, got)
		}
	}
	bare := fmt.Sprint(rotationTable(&adminv1.Rotation{Kind: "jwt", Phase: "prepare"}, at.AsTime()).Rows)
	for _, not := range []string{"Earliest", "Deadline", "Not waiting", "Problem", "Conditions", "Agents"} {
		if strings.Contains(bare, not) {
			t.Errorf("%q in %s", not, bare)
		}
	}
	for _, phase := range []identity.RotationPhase{
		identity.RotationPrepare, identity.RotationActivate, identity.RotationRevoke, identity.RotationDone,
		identity.RotationRolledBack,
	} {
		if _, doing := currentStep(&adminv1.Rotation{Phase: string(phase)}); doing == string(phase) {
			t.Errorf("no words for the phase %s", phase)
		}
	}
}

func TestPassedDeadline(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	past, future := timestamppb.New(now.Add(-time.Second)), timestamppb.New(now.Add(time.Second))
	for _, c := range []struct {
		r    *adminv1.Rotation
		want string
	}{
		{&adminv1.Rotation{Phase: "revoke", Deadline: past}, "the old authority is revoked now"},
		{&adminv1.Rotation{Phase: "activate", Deadline: past}, "the new authority begins to sign now"},
		{&adminv1.Rotation{Phase: "revoke", Deadline: future}, ""},
		{&adminv1.Rotation{Phase: "revoke"}, ""},
	} {
		got := strings.Join(passedDeadline(c.r, now), "")
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%v: got %q, want %q", c.r, got, c.want)
		}
	}
}

func TestRotationThatWaitsForItsDateIsWatchedLast(t *testing.T) {
	date := timestamppb.New(time.Now().Add(time.Hour))
	scheduled := &adminv1.Rotation{Kind: "jwt", Phase: "activate", NotBefore: date}
	for phase, want := range map[string]string{"revoke": "x509", "done": "jwt"} {
		all := []*adminv1.Rotation{scheduled, {Kind: "x509", Phase: phase}}
		if got, err := runningKind(&adminv1.RotationList{Rotations: all}); got != want {
			t.Errorf("with x509 in phase %s, got %q and %v, want %q", phase, got, err, want)
		}
	}
}

func TestRotationTableOfADryRunAndARollback(t *testing.T) {
	for _, c := range []struct {
		r          *adminv1.Rotation
		has, lacks string
	}{
		{&adminv1.Rotation{Phase: "prepare", OldAuthority: "aa", DryRun: true}, "Would be revoked: aa", "Phase"},
		{&adminv1.Rotation{Phase: "rolledback", NewAuthority: "bb", DryRun: true}, "Would be discarded: bb", "Since"},
		{&adminv1.Rotation{Phase: "revoke", OldAuthority: "bb", Rollback: true}, "Rejected authority: bb", "Step"},
		{&adminv1.Rotation{Phase: "revoke", OldAuthority: "aa"}, "Old authority: aa", "Rolling back"},
	} {
		got := fmt.Sprint(rotationTable(c.r, time.Now()).Rows)
		if !strings.Contains(got, c.has) || strings.Contains(got, c.lacks) {
			t.Errorf("got %s, want %q and no %q", got, c.has, c.lacks)
		}
	}
}
