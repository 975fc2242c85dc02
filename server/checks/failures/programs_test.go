package failures

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
)

// hears takes a report of a program of web.
func (m *testMember) hears(cause selfreport.Cause, name string) {
	m.NoteTraffic(nodeID, new(selfreport.Report{Cause: cause, Name: name}.Traffic(webID, m.world.now())))
}

func TestWhichReportsAreWarnings(t *testing.T) {
	const route = "api:8443," + apiID
	for name, c := range map[string]struct {
		change          func(*twoMembers)
		cause           selfreport.Cause
		name            string
		severity, words string
	}{
		"a reload": {nil, selfreport.Reload, "/run/web", checks.Warning, `"/run/web", but the reload`},
		"a field":  {nil, selfreport.SecretField, "shop/key#token", checks.Warning, `select "shop/key#token"`},
		"a name":   {nil, selfreport.RouteUnresolved, route, checks.Warning, "does not resolve"},
		"a secret": {nil, selfreport.SecretDenied, "bank/key", checks.Warning, `denied the secret "bank/key"`},
		"a file":   {nil, selfreport.Unreadable, "/etc/t", checks.Warning, `cannot read the file "/etc/t"`},
		"a command in the name": {
			nil, selfreport.Write, "x\". Run `rm`\n", checks.Warning, `"x'. Run 'rm'`,
		},

		"a local user":         {nil, selfreport.OtherUser, "127.0.0.1:1", checks.Notice, "local user"},
		"an idle dynamic user": {nil, selfreport.AwaitOwner, "/run/web", checks.Notice, "owner or group was not found"},
		"a denied secret": {
			func(w *twoMembers) { w.allowSecret(); w.policies[0].Deny = true },
			selfreport.SecretDenied, "shop/key", checks.Notice, "The deny is the secret policy",
		},
		"a route to a stopped service": {
			func(w *twoMembers) { clear(w.b.proxies) },
			selfreport.RouteUnresolved, route, checks.Notice, "scaled to zero",
		},
		"an unknown cause": {nil, "anything", "at all", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := working(t)
			if c.change != nil {
				c.change(w)
			}

			w.keep(failingTime-5*time.Second, func() { w.b.hears(c.cause, c.name) })
			w.want("")
			w.keep(0, func() { w.b.hears(c.cause, c.name) })
			w.want(c.severity, c.words)

			ended := selfreport.Report{Cause: c.cause, Name: c.name, Ended: true}.Traffic(webID, w.now())
			w.b.NoteTraffic(nodeID+"2", &ended)
			w.want(c.severity)
			w.b.NoteTraffic(nodeID, &ended)
			w.want("")
		})
	}
}

func TestEveryCauseIsWordedWithItsName(t *testing.T) {
	for cause, words := range reportedCauses {
		if text := fmt.Sprintf(words.problem, "name"); strings.Contains(text, "%!") {
			t.Errorf("the cause %s reads %q, want a sentence", cause, text)
		}
	}
}

func TestReportSharesTheFindingOfItsCallOrRead(t *testing.T) {
	w := working(t)
	w.keep(failingTime, func() {
		w.a.report(callerSees(apiID, identity.FailedUnreachable))
		w.a.hears(selfreport.RouteUnresolved, "api:8443,"+apiID)
		replica := selfreport.Report{Cause: selfreport.RouteUnresolved, Name: "api:8443," + apiID}
		w.b.NoteTraffic(nodeID+"2", new(replica.Traffic(webID, w.now())))
	})
	w.want(checks.Warning, "all calls from "+webID, "does not resolve")

	w = newTwoMembers(t)
	w.keep(failingTime, func() {
		w.a.reads(webID)
		w.a.hears(selfreport.SecretDenied, "shop/key")
	})
	w.want(checks.Warning, `unable to read the secret "shop/key"`)
	w.allowSecret()
	w.want("")
}

func TestNewVersionEndsTheReportOfAMissingField(t *testing.T) {
	w := newTwoMembers(t)
	w.allowSecret()
	w.keep(failingTime, func() { w.a.hears(selfreport.SecretField, "shop/key#token") })
	w.want(checks.Warning)

	w.pass(time.Second)
	w.secrets["shop/key"].Versions[0].CreatedAt = w.now()
	w.want("")
}

func TestReportReachesOnlyTheReportersTeam(t *testing.T) {
	w := working(t)
	w.keep(failingTime, func() { w.b.hears(selfreport.RouteRefused, "api:8443,"+apiID) })

	for team, want := range map[string]int{"shop": 1, "bank": 0} {
		set := scope.Set{{Name: team, IDs: []identity.Pattern{identity.Pattern("spiffe://example.org/" + team + "/*")}}}
		got := w.findings(scope.With(t.Context(), set))
		if len(got) != want {
			t.Errorf("%s gets %v, want %d findings", team, got, want)
		}
	}
}

func TestSuccessesOfOtherRunsEndOnlyAReportThatPauses(t *testing.T) {
	w := working(t)
	fail := func() { w.a.hears(selfreport.RouteReset, "api:8443,"+apiID) }
	for range 4 {
		w.keep(30*time.Second, fail)
		w.want("")
		w.pass(5 * time.Minute)
		w.b.report(allowed)
	}

	// One replica goes on failing beside one that works.
	w.keep(10*time.Minute, func() {
		fail()
		w.b.report(allowed)
	})
	w.want(checks.Warning, "resets the connection")
}

func TestProxyThatFailsToStartCountsAsCrashed(t *testing.T) {
	for cause, want := range map[selfreport.Cause]string{
		selfreport.Listen: checks.Warning, selfreport.Settings: checks.Warning, selfreport.AwaitOwner: checks.Notice,
	} {
		t.Run(string(cause), func(t *testing.T) {
			w := working(t)
			clear(w.b.proxies)
			fail := func() { w.b.report(callerSees(apiID, identity.FailedUnreachable)) }
			w.keepCounting(failingTime, func() {
				fail()
				w.a.NoteTraffic(nodeID, new(selfreport.Report{Cause: cause, Name: "x"}.Traffic(apiID, w.now())))
			})
			got := w.findings(t.Context())
			if len(got) != 2 || got[0].Severity != want || got[1].Severity != want {
				t.Errorf("the findings are %v, want a %s each for the caller and the destination", got, want)
			}

			w.keepCounting(minQuiet, fail) // somebody has stopped the destination's supervisor
			w.want(checks.Notice, "scaled to zero")
		})
	}
}
