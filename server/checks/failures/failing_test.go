package failures

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/recentuse"
)

func allowed(t *identity.Traffic) { t.Rule = "allow" }

func unallowed(t *identity.Traffic) { t.Denied, t.Reason = true, intention.ReasonNoRule }

func programDown(t *identity.Traffic) {
	t.Kind, t.Reason = identity.TrafficFailed, identity.FailedProgram
}

// callerSees is the report of web's proxy about a destination.
func callerSees(destination, reason string) func(*identity.Traffic) {
	return func(t *identity.Traffic) {
		t.Flow = identity.Flow{Kind: identity.TrafficFailed, To: webID, From: destination, Port: 8443, Reason: reason}
	}
}

func request(path string, outcome func(*identity.Traffic)) func(*identity.Traffic) {
	return func(t *identity.Traffic) {
		t.Kind, t.Method, t.Path = identity.TrafficRequest, "GET", path
		outcome(t)
	}
}

func wrongPort(r *identity.Intention) { r.Ports = []uint16{8443} }

// working returns a cluster in which web has called api, which only member b has seen.
func working(t *testing.T) *twoMembers {
	w := newTwoMembers(t)
	w.putIntention("allow", nil)
	w.b.proxies = map[string]bool{apiID: true}
	w.b.report(allowed)
	w.pass(time.Hour)
	return w
}

func TestWhichFailingCallsAreWarnings(t *testing.T) {
	const warning, notice = checks.Warning, checks.Notice
	expiring := func(w *twoMembers) {
		w.putIntention("allow", func(r *identity.Intention) { r.ExpiresAt = w.now() })
	}
	for name, c := range map[string]struct {
		change   func(*twoMembers)
		failure  func(*identity.Traffic)
		severity string
		words    string
	}{
		"a wrong port": {
			func(w *twoMembers) { w.putIntention("allow", wrongPort) }, unallowed, warning,
			"Intention allow, which allowed them, now covers calls from " + webID + " to " + apiID + " on port 8443",
		},
		"an expiry": {expiring, unallowed, warning, "which allowed them, expired 2 minutes ago"},
		"a deletion": {
			func(w *twoMembers) { w.deleteIntention("allow") }, unallowed, warning, "was deleted or has expired",
		},
		"a program on a new port": {
			nil, func(t *identity.Traffic) { unallowed(t); t.Port = 81 }, warning, "went to another port",
		},
		"a caller with a new ID": {
			func(w *twoMembers) {
				w.putEntry("web", nil)
				w.b.asks("1")
				w.pass(time.Minute)
				w.putEntry("web", func(e *identity.Entry) { e.SPIFFEID = webID + "2" })
				w.b.asks("1")
			},
			func(t *identity.Traffic) { unallowed(t); t.From = webID + "2" },
			warning, "had the SPIFFE ID " + webID + " when it worked",
		},
		"a narrower HTTP intention": {
			func(w *twoMembers) {
				w.putIntention("allow", func(r *identity.Intention) { r.HTTP = []identity.HTTPMatch{{Path: "/a"}} })
			},
			request("/b", unallowed), warning, `"GET /b"`,
		},
		"a dead program": {nil, programDown, warning, "the program behind the destination's proxy does not answer"},
		"a wrong ID in the route": {
			nil, callerSees(otherID, identity.FailedOtherID+apiID), warning, "has the SPIFFE ID " + apiID + " instead",
		},
		"a wrong address in the route": {nil, callerSees(apiID, identity.FailedUnreachable), warning, "cannot connect"},
		"a rejected SVID":              {nil, callerSees(apiID, identity.FailedRejected), warning, "rejected"},

		"a deny of a call that fails for another cause": {
			func(w *twoMembers) { w.putIntention("block", func(r *identity.Intention) { r.Action = identity.Deny }) },
			programDown, notice, "The deny is intention block",
		},
		"a deny": {
			func(w *twoMembers) { w.putIntention("block", func(r *identity.Intention) { r.Action = identity.Deny }) },
			func(t *identity.Traffic) { t.Denied, t.Reason, t.Rule = true, intention.ReasonDenied, "block" },
			notice, "The deny is intention block",
		},
		"a block of the caller": {
			func(w *twoMembers) {
				w.revocations = w.revocations.With(revocation.Record{ID: webID, BlockUntil: w.now().Add(time.Hour)})
			},
			callerSees(apiID, identity.FailedRejected), notice, "A revocation is in effect",
		},
		"a revoked destination": {
			nil, callerSees(apiID, identity.FailedHandshake+": the peer's SVID is revoked"), notice, "revocation",
		},
		"a scale to zero": {
			func(w *twoMembers) { w.b.proxies = nil }, callerSees(apiID, identity.FailedUnreachable),
			notice, "scaled to zero",
		},
		"a stranger": {
			nil, func(t *identity.Traffic) { unallowed(t); t.From = otherID }, notice, "none is known to have worked",
		},
		"a success of more than a day ago": {
			func(w *twoMembers) { w.pass(recentuse.Window) }, programDown, notice, "none is known to have worked",
		},
		"a caller without an SVID": {nil, func(t *identity.Traffic) { unallowed(t); t.From = "" }, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := working(t)
			if c.change != nil {
				c.change(w)
			}

			w.keep(failingTime-5*time.Second, func() { w.a.report(c.failure) })
			w.want("")
			w.keep(0, func() { w.a.report(c.failure) })
			w.want(c.severity, c.words)

			w.pass(minQuiet + time.Second)
			w.want("")
		})
	}
}

func TestWarningEndsWithTheRepairOrASuccess(t *testing.T) {
	w := working(t)
	w.putIntention("allow", wrongPort)
	w.keep(3*time.Minute, func() { w.b.report(unallowed) })
	w.want(checks.Warning, "all calls from "+webID+" to "+apiID+" on port 80 have failed for 3 minutes")
	w.putIntention("allow", nil)
	w.want("")

	w.keep(3*time.Minute, func() { w.a.report(programDown) })
	w.want(checks.Warning)
	w.b.report(allowed)
	w.want("")
}

// The successes arrive as late as an agent may send them, and at another member.
func TestOneBrokenReplicaIsNoWarning(t *testing.T) {
	w := working(t)
	for range 10 {
		w.keep(55*time.Second, func() {
			w.a.report(programDown)
			w.want("")
		})
		w.b.report(func(t *identity.Traffic) { allowed(t); t.Last = t.Last.Add(-58 * time.Second) })
	}
}

func TestRolloutsDoNotAddUp(t *testing.T) {
	w := working(t)
	for range 5 {
		w.keep(time.Minute, func() { w.a.report(callerSees(apiID, identity.FailedUnreachable)) })
		w.keep(2*time.Minute, func() { w.want("") }) // the next success is not reported yet
		w.b.report(allowed)
	}
}

// Six replicas are replaced in turn. Each new proxy takes calls before its program has started, and each old one is
// still called after it has stopped, so some calls fail all the time. The others are reported a minute late.
func TestRolloutWithOverlappingReplicasIsNoWarning(t *testing.T) {
	w := working(t)
	w.putEntry("web", nil)
	w.b.asks("1", "k8s:pod-uid:old")

	failures := []func(*identity.Traffic){programDown, callerSees(apiID, identity.FailedUnreachable)}
	fail := func() {
		for _, failure := range failures {
			w.a.report(failure)
		}
	}
	members := []*testMember{w.a, w.b}
	for replica := range 6 {
		w.a.asks("1", identity.Selector(fmt.Sprint("k8s:pod-uid:", replica)))
		for range 3 {
			w.keep(55*time.Second, func() {
				fail()
				w.want("")
			})
			members[replica%2].report(func(t *identity.Traffic) { allowed(t); t.Last = t.Last.Add(-58 * time.Second) })
		}
	}

	// The last old replica is gone, and the new ones have never started.
	failures = failures[:1]
	w.keep(failingTime, fail)
	w.want(checks.Warning, "does not answer")
}

func TestAllowedCallOfADeadProgramIsNoSuccess(t *testing.T) {
	w := working(t)
	began := w.now()
	w.keep(failingTime, func() {
		w.a.report(programDown)
		w.a.report(func(t *identity.Traffic) { t.Reason = identity.FailedProgram })
		w.a.report(func(t *identity.Traffic) { t.Parsed = true })
		w.a.report(request("/a", func(t *identity.Traffic) { t.Responses.Observe(0, true) }))
	})
	w.a.report(request("/a", func(t *identity.Traffic) { // it has the last response of the running program
		t.First = began
		t.Responses.Observe(0, false)
		t.Responses.Observe(0, true)
	}))
	w.want(checks.Warning)

	w.a.report(request("/a", func(t *identity.Traffic) { t.Responses.Observe(0, false) }))
	w.want("")
}

func TestRequestsThatAreOnlyWatchedAreSuccesses(t *testing.T) {
	for count, severity := range map[uint64]string{1: checks.Notice, 2: checks.Warning} {
		w := newTwoMembers(t)
		w.a.report(request("/a", func(t *identity.Traffic) { t.Count = count }))
		w.keep(failingTime, func() { w.a.report(programDown) })
		w.want(severity)
	}
}

func TestWhatNeverWorkedForAKnownCallerIsNoWarning(t *testing.T) {
	for name, failure := range map[string]func(*identity.Traffic){
		"path":        request("/admin", unallowed),
		"denied port": func(t *identity.Traffic) { unallowed(t); t.Port = 22 },
		"closed port": func(t *identity.Traffic) { programDown(t); t.Port = 22 },
	} {
		t.Run(name, func(t *testing.T) {
			w := newTwoMembers(t)
			w.keep(time.Minute, func() { w.a.report(failure) })
			w.a.report(func(t *identity.Traffic) { t.Parsed = true })
			w.a.report(request("/orders", func(t *identity.Traffic) { t.Responses.Observe(0, false) }))
			w.keep(5*time.Minute, func() { w.a.report(failure) })
			w.want(checks.Notice)
		})
	}
}

func TestJobThatRunsRarelyIsReportedBetweenItsRuns(t *testing.T) {
	w := working(t)
	for _, m := range []*testMember{w.a, w.b, w.a} {
		w.want("")
		m.report(programDown)
		w.pass(5 * time.Minute)
	}
	w.want(checks.Warning)
	w.pass(5*time.Minute + time.Second)
	w.want("")
}

func TestSuccessIsRememberedAfterARestart(t *testing.T) {
	w := working(t)
	w.putIntention("allow", wrongPort)
	for _, m := range []*testMember{w.a, w.b} {
		m.stop()
		m.start()
	}
	w.keep(failingTime, func() { w.a.report(unallowed) })
	w.want(checks.Warning, "which allowed them, now covers")
}

// The success that follows a repair is reported up to a minute later.
func TestFindingDoesNotGetWorseAfterTheRepair(t *testing.T) {
	for name, c := range map[string]struct {
		damage, repair func(*twoMembers)
		failure        func(*identity.Traffic)
	}{
		"a scale from zero": {
			func(w *twoMembers) { clear(w.b.proxies) }, func(w *twoMembers) { w.b.proxies[apiID] = true },
			callerSees(apiID, identity.FailedUnreachable),
		},
		"a lifted block": {
			func(w *twoMembers) {
				w.revocations = w.revocations.With(revocation.Record{ID: webID, BlockUntil: w.now().Add(time.Hour)})
			},
			func(w *twoMembers) { w.revocations = nil }, callerSees(apiID, identity.FailedRejected),
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := working(t)
			c.damage(w)
			w.keepCounting(5*time.Minute, func() { w.b.report(c.failure) })
			w.want(checks.Notice)

			c.repair(w)
			w.keepCounting(time.Minute, func() {
				w.b.report(c.failure)
				w.want(checks.Notice, "Until less than two minutes ago")
			})
			w.keepCounting(90*time.Second, func() { w.b.report(c.failure) })
			w.want(checks.Warning)
		})
	}
}

func TestWarningOutlastsAReconnectOfTheDestinationsAgent(t *testing.T) {
	w := working(t)
	fail := func() { w.b.report(callerSees(apiID, identity.FailedUnreachable)) }
	w.keepCounting(failingTime, fail)
	w.want(checks.Warning)

	clear(w.b.proxies)
	w.keepCounting(countEvery-5*time.Second, fail) // this includes one count
	w.a.proxies = map[string]bool{apiID: true}
	w.keepCounting(time.Minute, func() {
		fail()
		w.want(checks.Warning)
	})
}

func TestFewDeniedCallsToAnotherPortAreNoWarning(t *testing.T) {
	w := working(t)
	for range minDistantFailures - 1 {
		w.pass(time.Minute)
		w.a.report(func(t *identity.Traffic) { unallowed(t); t.Port = 22 })
	}
	w.want(checks.Notice)
}

func TestKubernetesClusterWhoseTokensAreAllRejected(t *testing.T) {
	w := newTwoMembers(t)
	w.putEntry("web", nil)
	reject := func() {
		for _, cluster := range []string{"east", "west"} {
			w.a.NoteRejectedToken(cluster, errors.New("the token is for audience other"))
		}
	}
	w.b.asks("1", "k8s:cluster:east")
	w.keep(failingTime, reject)
	w.want(checks.Warning, "all tokens of this cluster's pods have been rejected", "audience other")

	w.pass(time.Second)
	w.b.asks("1", "k8s:cluster:east")
	w.keep(0, reject)
	w.want("")
}

func TestOneSourcesFailuresLeaveRoomForAnothers(t *testing.T) {
	var table runTable
	fail := func(source string, port int) {
		table.add(&run{use: recentuse.Use{By: source, Port: uint16(port)}, times: []time.Time{time.Now()}})
	}
	for i := range 2 * maxCallers {
		fail(fmt.Sprint(otherID, i%16), i)
	}
	fail(webID, 80)

	if len(table.bySource[webID]) != 1 || len(table.runs) != maxCallers || table.dropped.IsZero() {
		t.Errorf("the table has %d runs and %d of web, want %d and 1, and a note of the loss",
			len(table.runs), len(table.bySource[webID]), maxCallers)
	}
}

func TestSilentMemberIsNamedAsAGap(t *testing.T) {
	w := working(t)
	w.b.stop()
	w.want("")

	w.keep(failingTime, func() { w.a.report(programDown) })
	if got := w.findings(t.Context()); len(got) != 2 || !strings.Contains(got[1].What, gapSilent) {
		t.Errorf("the findings are %v, want the failing call and a notice about the member", got)
	}
}

func TestStrangersNeitherRaiseNorHideAWarning(t *testing.T) {
	w := working(t)
	flood := func() {
		for i := range maxCallers + 1 {
			w.b.report(func(t *identity.Traffic) { unallowed(t); t.From = fmt.Sprint("spiffe://example.org/a/", i) })
		}
	}
	for range 3 {
		flood()
		w.pass(time.Minute)
	}
	for _, f := range w.findings(t.Context()) {
		if f.Severity != checks.Notice {
			t.Errorf("strangers have caused %v, want only notices", f)
		}
	}

	w.keep(failingTime, func() { w.b.report(programDown) })
	flood()
	if got := w.findings(t.Context()); got[0].Severity != checks.Warning || !strings.Contains(got[0].What, webID) {
		t.Errorf("the first finding is %v, want the warning about web", got[0])
	}
}

func TestWhichLostIdentitiesAreWarnings(t *testing.T) {
	otherUser := func(e *identity.Entry) { e.Selectors = []identity.Selector{"unix:uid:2"} }
	for name, c := range map[string]struct {
		change          func(*twoMembers)
		severity, words string
	}{
		"an edit": {func(w *twoMembers) { w.putEntry("web", otherUser) }, checks.Warning, "has been edited since"},
		"an expiry": {
			func(w *twoMembers) { w.putEntry("web", func(e *identity.Entry) { e.ExpiresAt = w.now() }) },
			checks.Warning, "entry web, which expired",
		},
		"a deletion": {func(w *twoMembers) { w.deleteEntry("web") }, checks.Warning, "entry web, which was deleted"},
		"a block": {
			func(w *twoMembers) {
				w.deleteEntry("web")
				w.revocations = w.revocations.With(revocation.Record{ID: webID, BlockUntil: w.now().Add(time.Hour)})
			},
			checks.Notice, "A revocation is in effect",
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newTwoMembers(t)
			w.putEntry("web", nil)
			w.b.asks("1")
			c.change(w)
			w.keep(failingTime, func() {
				w.a.asks("1")
				w.a.asks("3") // a stranger, which another check reports
			})
			w.want(c.severity, `"unix:uid:1", which had the SPIFFE ID `+webID, "No entry matches it", c.words)

			w.putEntry("web", nil)
			w.want("")
		})
	}
}

func TestReplacedPodGetsTheWarningOfItsServiceAccount(t *testing.T) {
	pod := func(account, name identity.Selector) []identity.Selector {
		return []identity.Selector{"k8s:cluster:east", "k8s:ns:shop", "k8s:sa:" + account, "k8s:pod-name:" + name}
	}
	w := newTwoMembers(t)
	w.putEntry("web", nil)
	w.b.asks("1", pod("web", "web-1")...)
	w.deleteEntry("web")
	w.keep(failingTime, func() {
		w.a.asks("1", pod("web", "web-2")...)
		w.a.asks("1", pod("other", "web-1")...)
	})
	w.want(checks.Warning, `a pod with the service account "web"`)
}

func (w *twoMembers) allowSecret() {
	w.policies = []secret.Policy{{Prefix: "shop/", ID: webID, Can: []secret.Capability{secret.Read}}}
	w.secrets["shop/key"] = &secret.Secret{Versions: []secret.Version{{Number: 1}}}
}

func TestWhichLostSecretsAreWarnings(t *testing.T) {
	for name, c := range map[string]struct {
		change          func(*twoMembers)
		severity, words string
	}{
		"an edited policy": {
			func(w *twoMembers) { w.policies[0].Can = []secret.Capability{secret.List} }, checks.Warning, "policy",
		},
		"an expiry": {
			func(w *twoMembers) { w.secrets["shop/key"].Versions[0].ExpiresAt = w.now() },
			checks.Warning, "newest version expired",
		},
		"a deleted policy":   {func(w *twoMembers) { w.policies = nil }, checks.Warning, "policy"},
		"a deny":             {func(w *twoMembers) { w.policies[0].Deny = true }, checks.Notice, "The deny is"},
		"a destroyed secret": {func(w *twoMembers) { clear(w.secrets) }, checks.Warning, "no longer exists"},
	} {
		for _, waits := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", waits: ", waits), func(t *testing.T) {
				w := newTwoMembers(t)
				w.allowSecret()
				w.b.reads(webID)
				w.waiting = waits
				if waits {
					w.pass(30 * recentuse.Window) // it has held the secret all that time
				}

				c.change(w)
				w.keep(0, func() { w.a.reads(webID) })
				w.want("")
				w.keep(20*time.Minute, func() {
					w.a.reads(otherID)
					if !waits {
						w.a.reads(webID)
					}
				})
				w.want(c.severity, webID+` has been unable to read the secret "shop/key" for 20 minutes`,
					c.words)

				w.allowSecret()
				w.want("")
			})
		}
	}
}

func TestLostSecretNamesTheIDThatMayReadIt(t *testing.T) {
	for command, lose := range map[string]func(*twoMembers){
		"countersign secret put shop/key": func(w *twoMembers) {
			w.secrets["shop/key"].Versions[0].ExpiresAt = w.now()
		},
		"countersign secret list shop/": func(w *twoMembers) { clear(w.secrets) },
	} {
		w := newTwoMembers(t)
		w.allowSecret()
		w.b.reads(otherID, webID)
		lose(w)
		w.keep(failingTime, func() { w.b.reads(otherID, webID) })

		found := w.findings(t.Context())
		if len(found) != 1 || found[0].Where != "workload "+webID || found[0].Command != command ||
			strings.Contains(found[0].What, otherID) {
			t.Errorf("found %v, want one finding that names only %s, and suggests %q", found, webID, command)
		}
	}
}

func TestFailuresStayWithinTheReadersScope(t *testing.T) {
	w := working(t)
	w.putIntention("allow", func(r *identity.Intention) { r.From, r.To = otherID, otherID })
	w.putEntry("web", nil)
	w.allowSecret()
	w.b.asks("1")
	w.b.reads(webID)
	w.putEntry("web", func(e *identity.Entry) { e.Selectors = []identity.Selector{"unix:uid:2"} })
	w.policies = nil
	w.keep(failingTime, func() {
		w.b.report(unallowed)
		w.b.asks("1")
		w.b.reads(webID)
	})

	for team, want := range map[string]int{"shop": 3, "bank": 1, "other": 0} {
		set := scope.Set{{Name: team, IDs: []identity.Pattern{identity.Pattern("spiffe://example.org/" + team + "/*")}}}
		got := w.findings(scope.With(t.Context(), set))
		if len(got) != want {
			t.Errorf("%s gets %v, want %d findings", team, got, want)
		}
		for _, hidden := range []string{otherID, nodeID, "unix:uid"} {
			if strings.Contains(fmt.Sprint(got), hidden) {
				t.Errorf("%s gets %v, want nothing about %s", team, got, hidden)
			}
		}
	}
}

func TestMetricCountsOnlyWarnings(t *testing.T) {
	w := working(t)
	w.keep(failingTime, func() {
		w.a.report(programDown)
		w.a.report(func(t *identity.Traffic) { unallowed(t); t.From = otherID })
	})
	w.a.count(t.Context())
	if got := w.a.Warnings(); got != 1 {
		t.Errorf("the metric is %d, want 1", got)
	}

	w.pass(maxPause + time.Second)
	w.a.count(t.Context())
	if got := w.a.Warnings(); got != 0 || len(w.a.others.runs)+len(w.a.known.runs) > 0 {
		t.Errorf("after the failures, the metric is %d and %v is remembered, want nothing", got, w.a.others.runs)
	}
}
