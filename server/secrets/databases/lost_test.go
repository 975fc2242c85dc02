package databases

import (
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/secrets/dblogin"
)

// The cluster is back at a snapshot with a lease of an hour. The database has what was granted afterwards.
func TestLostExtension(t *testing.T) {
	for name, c := range map[string]struct {
		loginLasts, downFor, wantEnd time.Duration // from the new leader's start, at the lease's age of 70 minutes
	}{
		"none":                    {},
		"one":                     {loginLasts: 40 * time.Minute, wantEnd: 40 * time.Minute},
		"the database is down":    {loginLasts: 40 * time.Minute, downFor: time.Minute, wantEnd: 40 * time.Minute},
		"beyond the maximum age":  {loginLasts: 55 * time.Minute, wantEnd: 50 * time.Minute},
		"the database stays down": {loginLasts: 9 * time.Hour, downFor: 61 * time.Minute, wantEnd: 61 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.must(w.setMaxTTL(2 * time.Hour))
				id, db := w.login("shop", "").Id, w.servers["a:1"]
				w.pass(70 * time.Minute)
				began := time.Now()
				db.extendedTo, db.down = began.Add(c.loginLasts), c.downFor > 0
				w.lead()
				w.pass(c.downFor)
				w.set(func() { db.down = false })
				if c.wantEnd > c.downFor {
					w.pass(time.Until(began.Add(c.wantEnd - time.Second)))
					w.expect(1)
					if w.current(grant("shop"), id) == nil {
						t.Error("the holder cannot renew the lease, want it to be live")
					}
				}
				w.pass(time.Minute)
				w.expect(0)
			})
		})
	}
}

func TestLostExtensionKeepsNoWithdrawnLogin(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.must(w.setMaxTTL(2 * time.Hour))
		w.login("shop", "")
		w.pass(70 * time.Minute)
		w.servers["a:1"].extendedTo, w.denied = time.Now().Add(time.Hour), true
		w.lead()
		w.pass(time.Second)
		w.expect(0)
	})
}

func TestExtensionsThatMayBeLostAreReported(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.add("maria", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Database.Engine = dblogin.MariaDB }))
		w.must(w.state.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: w.now()}))
		if got := w.findings(); got != "[]" {
			t.Errorf("after a restart that lost nothing, check finds %s, want nothing", got)
		}
		loss := epoch.Loss{Agent: "a", At: w.now()}
		w.must(w.state.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Rollback, At: w.now(), Loss: loss}))
		w.pass(59 * time.Minute)
		if got := w.findings(); !strings.Contains(got, "database maria") || strings.Contains(got, "database shop") {
			t.Errorf("after a loss, check finds %s, want only the database that is not PostgreSQL", got)
		}
		w.pass(time.Minute)
		if got := w.findings(); got != "[]" {
			t.Errorf("a TTL after the loss, check finds %s, want nothing", got)
		}
	})
}

func TestDatabaseThatIsDownIsReportedOnce(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		var supervisor task.Supervisor
		go w.state.Watch(t.Context(), w.Apply)
		go w.RunLeader(supervisor.Context(t.Context()))
		w.login("shop", "")
		w.pass(45 * time.Minute)
		w.login("shop", "") // it is still live when the first one must end
		w.set(func() { w.servers["a:1"].down = true })
		expect := func(when, reportedBy string) {
			t.Helper()
			failing := slices.DeleteFunc(supervisor.Failing(), func(f task.Failure) bool {
				return f.Name == "look for missing database logins" && f.ReportedBy == checkName
			})
			other := func(f task.Failure) bool { return f.ReportedBy != reportedBy }
			if len(failing) == 0 || slices.ContainsFunc(failing, other) {
				t.Errorf("%s, failing = %+v, want tasks that are reported by %q", when, failing, reportedBy)
			}
		}
		w.pass(10 * time.Minute)
		expect("before a login must end", "")
		w.pass(30 * time.Minute)
		expect("once a login cannot be ended", checkName)
	})
}
