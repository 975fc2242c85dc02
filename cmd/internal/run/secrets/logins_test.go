package secrets

import (
	"testing"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/workloadapi/secrets"
)

func TestEnvironmentFollowsAnExtensionButNoReplacement(t *testing.T) {
	now := time.Now()
	login := func(id, text string, life time.Duration) *secretv1.Update {
		u := value("database/a", text)
		u.Secret.Id, u.Secret.ExpiresAt, u.Unchanged = id, api.TimeToWire(now.Add(life)), text == ""
		return u
	}
	for _, text := range []string{"one", ""} { // an agent that has restarted lacks the value
		s, updates, _, err := start(t, Flags{Env: []string{"database/a=A"}, OnChange: "exit"},
			login("first", "one", time.Hour))
		if err != nil {
			t.Fatalf("starting: %v", err)
		}
		updates <- login("first", text, 2*time.Hour)
		updates <- login("second", "two", 3*time.Hour)
		<-s.Stopping()
		_ = s.Close() // it reports the stop
		if l := s.leases["database/a"]; !l.expiry.Equal(now.Add(2 * time.Hour)) {
			t.Errorf("the program's login ends after %v, want 2h", l.expiry.Sub(now))
		}
	}
}

func TestLoginOutlastsACorrectionOfTheClock(t *testing.T) {
	s := &Supply{leases: map[string]lease{}, inEnv: []secrets.Item{{Selector: secrets.Selector{Name: "database/a"}}}}
	made := time.Now().Add(-45 * time.Minute) // this node's clock is ahead
	for i, life := range []time.Duration{time.Hour, 2 * time.Hour} {
		login := &secretv1.Secret{Id: "a", CreatedAt: api.TimeToWire(made), ExpiresAt: api.TimeToWire(made.Add(life))}
		s.trackLogin(secrets.State{Name: "database/a", Secret: login}, i > 0)
		if got := time.Until(s.leases["database/a"].limit).Round(time.Minute); got != life {
			t.Errorf("the monotonic limit is in %v, want %v", got, life)
		}
	}
	later := time.Now().Add(time.Hour)
	for l, want := range map[lease]bool{
		{expiry: later, limit: later}: false, {expiry: made, limit: later}: true, {expiry: later, limit: made}: true,
	} {
		if got := l.end().Passed(); got != want {
			t.Errorf("%+v has ended: %t, want %t", l, got, want)
		}
	}
}
