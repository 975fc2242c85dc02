package dependencies

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

func TestOneFindingForEachDependency(t *testing.T) {
	down := errors.New("down")
	fails := func(err error) probe.Result { return probe.Result{State: probe.StateFailing, Err: err, Lasting: true} }
	ok := func(found string) probe.Result { return probe.Result{State: probe.StateOK, Found: found} }
	for want, members := range map[string][]probe.Result{
		`^$`: {ok("x"), ok("x"), {State: probe.StateNotVerified, Err: down}, fails(probe.Reported.On(down))},

		`^notice issuing member m0: .*: down\n$`:                {{State: probe.StateFailing, Err: down}},
		`^warning issuing member m1: .*: down\n$`:               {ok(""), fails(down)},
		`^warning issuing members m0, m1: .*Z: down\n$`:         {fails(down), fails(down)},
		`^warning .*: \(m0\) down; \(m1\) sealed\n$`:            {fails(down), fails(errors.New("sealed"))},
		`^warning rotation member m0: down\n$`:                  {fails(probe.Differs.On(down))},
		`^warning rotation .*: \(m0\) x; \(m1, m2\) y\n$`:       {ok("x"), ok("y"), ok("y")},
		`^warning .* https://me:\[redacted:password\]@a.org\n$`: {fails(errors.New("https://me:hunter2@a.org"))},
		`^warning .*: x{1000}\.\.\.\n$`:                         {fails(errors.New(strings.Repeat("x", 9000)))},
	} {
		var all List
		for i, r := range members {
			r.ID = probe.UpstreamID()
			all = append(all, Of(t.Context(), fmt.Sprint("m", i), []probe.Result{r})...)
		}
		got := ""
		for _, check := range []string{"issuing", "rotation", "seal"} {
			x := checks.Report{Check: check}
			all.AddTo(&x)
			for _, f := range x.Findings {
				got += fmt.Sprintln(f.Severity, f.Check, f.Where+":", f.What)
			}
		}
		if !regexp.MustCompile(want).MatchString(got) {
			t.Errorf("found %q, want %q", got, want)
		}
	}
}

func TestScopedAdminSeesOnlyItsDatabases(t *testing.T) {
	ctx := scope.With(t.Context(), scope.Set{&identity.Scope{Name: "shop", Secrets: []string{"database/shop"}}})
	got := Of(ctx, "m1", []probe.Result{
		{ID: probe.ID{Kind: probe.Provider, Name: "shop"}}, {ID: probe.ID{Kind: probe.Database, Name: "bank"}},
		{ID: probe.ID{Kind: probe.Database, Name: "shop"}},
	})
	if len(got) != 1 || idOf(got[0]) != (probe.ID{Kind: probe.Database, Name: "shop"}) {
		t.Errorf("got %v, want only the database shop", got)
	}
}

func TestLooseFileHidesNoOtherFailure(t *testing.T) {
	loose := fmt.Errorf("reading: %w", &durable.ModeError{Path: "/a  b", Err: errors.New("others can read it")})
	quoted, caKey := errors.New("the service says: `chmod 0600 /key`"), probe.ID{Kind: probe.CAKey}
	for second, want := range map[error]string{
		loose: finding.LooseFile("/a  b"), quoted: CauseKey(probe.UpstreamID()),
	} {
		all := Of(t.Context(), "m0", []probe.Result{{ID: probe.UpstreamID(), State: probe.StateFailing, Err: loose}})
		remote := Of(t.Context(), "m1", []probe.Result{
			{ID: probe.UpstreamID(), State: probe.StateFailing, Err: second},
			{ID: caKey, State: probe.StateFailing, Err: quoted},
		})
		for _, part := range remote.Parts() {
			all = append(all, FromPart(part)...)
		}
		x := checks.Report{Check: "issuing"}
		all.AddTo(&x)
		if got := x.Findings[0].Cause.Key; got != want {
			t.Errorf("with %q on the second member, the cause is %q, want %q", second, got, want)
		}
		if got, want := x.Findings[1].Cause.Key, CauseKey(caKey); got != want {
			t.Errorf("the cause of the check's other failure is %q, want %q", got, want)
		}
	}
}

func TestFailingKubeClusterMentionsVaultClients(t *testing.T) {
	x := checks.Report{Check: "kube-clusters"}
	Of(t.Context(), "m1", []probe.Result{{
		ID: probe.ID{Kind: probe.KubeCluster, Name: "main"}, State: probe.StateFailing, Lasting: true,
		Err: errors.New("connection refused"),
	}}).AddTo(&x)

	if len(x.Findings) != 1 || !strings.Contains(x.Findings[0].Todo, "Vault's clients") {
		t.Errorf("findings = %v, want one that mentions Vault's clients", x.Findings)
	}
}
