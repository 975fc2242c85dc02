package secretholders

import (
	"context"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
)

var now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// world has the secret "key" in the versions 2 and 3, which only "web" may read.
type world struct {
	State
	agents   map[string]*identity.Agent
	members  []peers.MemberStatus
	noLeader error
	reports  []*memberv1.AgentHoldings

	lostReads      bool
	firstReady     *time.Time
	forgottenUntil time.Time
	versions       []secret.Version
}

func newWorld(reports ...*memberv1.AgentHoldings) *world {
	return &world{
		agents:  map[string]*identity.Agent{"a": {ID: "a"}, "banned": {ID: "banned", Banned: true}},
		reports: reports, firstReady: new(now.Add(-time.Hour)),
		versions: []secret.Version{{Number: 2, ID: "two"}, {Number: 3, ID: "three", CreatedAt: now.Add(-time.Hour)}},
	}
}

func (w *world) Secret(name string) (*secret.Secret, error) {
	if name != "key" {
		return nil, identity.ErrNotFound
	}
	return &secret.Secret{Versions: w.versions}, nil
}

func (*world) DecideSecret(ids []string, _ string, _ secret.Capability) secret.Decision {
	return secret.Decision{Allowed: ids[0] == "web"}
}

func (w *world) Agent(id string) (*identity.Agent, bool) { return w.agents[id], w.agents[id] != nil }
func (w *world) AllAgents() iter.Seq[*identity.Agent]    { return maps.Values(w.agents) }

// cluster is the world's consensus layer.
type cluster struct{ *world }

func (c cluster) Members() []peers.MemberStatus     { return c.members }
func (c cluster) ReadBarrier(context.Context) error { return c.noLeader }

func (cluster) Dial(context.Context, identity.Member) (*grpc.ClientConn, error) {
	return nil, identity.ErrUnavailable
}

func (w *world) ask(t *testing.T, name string, reads ...*adminv1.SecretUse) *adminv1.ListSecretUsesResponse {
	t.Helper()
	s := New(Config{
		Self:  peers.Self{MemberID: "m1", Now: func() time.Time { return now }, Log: slog.New(slog.DiscardHandler)},
		State: w, Cluster: cluster{w}, FirstReady: func() *time.Time { return w.firstReady },
		Reports: func(string, time.Time) ([]*memberv1.AgentHoldings, time.Time) { return w.reports, w.forgottenUntil },
	})
	resp := &adminv1.ListSecretUsesResponse{Uses: reads}
	if err := s.AddHolders(t.Context(), name, now.Add(-24*time.Hour), w.lostReads, resp); err != nil {
		t.Fatal(err)
	}
	return resp
}

func has(id, versionID string) *nodev1.HeldSecret {
	return &nodev1.HeldSecret{Name: "key", SpiffeId: id, VersionId: versionID, Count: 1}
}

func open(held ...*nodev1.HeldSecret) *memberv1.AgentHoldings {
	return &memberv1.AgentHoldings{Agent: "a", Secrets: &nodev1.HeldSecrets{Held: held}}
}

func ended(ago time.Duration, held ...*nodev1.HeldSecret) *memberv1.AgentHoldings {
	r := open(held...)
	r.EndedAt = api.TimeToWire(now.Add(-ago))
	return r
}

func starting(r *memberv1.AgentHoldings) *memberv1.AgentHoldings {
	r.Secrets.Starting = true
	return r
}

func ofSidecar(r *memberv1.AgentHoldings) *memberv1.AgentHoldings {
	r.Agent = "provider:ci/runner/1"
	return r
}

func read(id, via string, ago time.Duration) *adminv1.SecretUse {
	return &adminv1.SecretUse{Reader: id, Via: via, Last: api.TimeToWire(now.Add(-ago))}
}

func once(version uint64, at time.Time) *adminv1.SecretUse {
	return &adminv1.SecretUse{Reader: "web", Via: "a", Version: version, Once: true, First: api.TimeToWire(at)}
}

func TestLaterReadDoesNotHideAnOldOne(t *testing.T) {
	got := newWorld(open()).ask(t, "key", once(3, now), once(2, now.Add(-2*time.Hour))).Holders
	if len(got) != 1 || got[0].Version != 2 {
		t.Errorf("the holders are %v, want one row with version 2", got)
	}
}

func TestHolders(t *testing.T) {
	type reports = []*memberv1.AgentHoldings
	old, current := has("web", "two"), has("web", "three")
	remade := &nodev1.HeldSecret{SpiffeId: "web", VersionId: "destroyed", Version: 3, Count: 1}
	truncated, ofBanned := open(current), ended(time.Hour, old)
	truncated.Secrets.Truncated, ofBanned.Agent = true, "banned"

	for name, c := range map[string]struct {
		reports reports
		read    *adminv1.SecretUse
		want    string
		silent  string
	}{
		"old ones come first": {reports: reports{open(current, old)}, want: "web old 2 x1; web current 3 x1"},
		"a read does not hide an old version": {
			reports: reports{open(old)}, read: read("web", "a", 0), want: "web old 2 x1",
		},
		"a holder does not hide a program that read once": {
			reports: reports{open(current)}, read: once(2, now), want: "web unknown 2 x0; web current 3 x1",
		},
		"that program without a holder":  {reports: reports{open()}, read: once(2, now), want: "web unknown 2 x0"},
		"one read of the newest version": {reports: reports{open()}, read: once(3, now), want: "web unknown 0 x0"},
		"one read of an earlier secret": {
			reports: reports{open()}, read: once(3, now.Add(-2*time.Hour)), want: "web unknown 3 x0",
		},
		"an agent at two members counts once": {
			reports: reports{open(current), open(current)}, want: "web current 3 x1",
		},
		"the same number of an earlier secret": {reports: reports{open(remade)}, want: "web old 3 x1"},
		"a holder that has lost its access":    {reports: reports{open(has("job", "two"))}, want: "job old 2 x1"},
		"a workload that never had the secret": {reports: reports{open(has("job", "guessed"))}},
		"a holder that has lost its identity": {
			reports: reports{open(has("", "two"))}, want: "(no identity) old 2 x1",
		},
		"a stranger without an identity": {reports: reports{open(has("", "guessed"), has("", ""))}},
		"an exec that does not tell": {
			reports: reports{open(has("web", ""))}, want: "web unknown 0 x1", silent: "does not report which version",
		},
		"a Vault client": {read: read("web", "vault", 0), want: "web unknown 0 x0"},
		"a one-off read": {reports: reports{open()}, read: read("web", "a", 0), want: "web unknown 0 x0"},
		"a disconnected agent": {
			reports: reports{ended(1000*time.Hour, current)}, want: "web silent 3 x1", silent: "not connected",
		},
		"a disconnected agent that held nothing": {
			reports: reports{ended(time.Hour)}, read: read("web", "a", 2*time.Hour), want: "web unknown 0 x0",
		},
		"a read after the last report": {
			reports: reports{ended(time.Hour)}, read: read("web", "a", time.Minute), want: "web unknown 0 x0",
			silent: "not connected",
		},
		"an agent that the members have forgotten": {
			read: read("web", "a", time.Hour), want: "web unknown 0 x0", silent: "not connected",
		},
		"an agent that has moved on": {
			reports: reports{ended(time.Hour, old), open(current)}, want: "web current 3 x1",
		},
		"a later report at another member": {reports: reports{ended(2*time.Hour, old), ended(time.Hour)}},
		"an agent that has just handed over": {
			reports: reports{ended(time.Second, old), open()}, want: "web silent 2 x1", silent: "just started",
		},
		"a restarted agent before its programs are back": {
			reports: reports{ended(time.Hour, old), starting(open())}, want: "web silent 2 x1", silent: "just started",
		},
		"a restarted agent with one of its programs": {
			reports: reports{starting(open(current))}, want: "web current 3 x1", silent: "just started",
		},
		"an agent that crashed while it started": {
			reports: reports{ended(time.Hour, old), starting(ended(time.Minute))}, want: "web silent 2 x1",
			silent: "not connected",
		},
		"a disconnected sidecar": {
			reports: reports{ofSidecar(ended(time.Hour, old))}, want: "web silent 2 x1", silent: "disconnected since",
		},
		"a job that has ended at another member": {
			reports: reports{ofSidecar(ended(time.Hour, old)), ofSidecar(ended(time.Minute))},
		},
		"a report that was cut": {reports: reports{truncated}, want: "web current 3 x1", silent: "more secrets"},
		"a banned agent":        {reports: reports{ofBanned}, read: read("web", "banned", 0), want: "web unknown 0 x0"},
	} {
		var reads []*adminv1.SecretUse
		if c.read != nil {
			reads = append(reads, c.read)
		}
		resp := newWorld(c.reports...).ask(t, "key", reads...)

		var rows []string
		for _, h := range resp.Holders {
			rows = append(rows, fmt.Sprintf("%s %s %d x%d", h.Id, h.State, h.Version, h.Count))
		}
		if got := strings.Join(rows, "; "); got != c.want || resp.NewestVersion != 3 {
			t.Errorf("%s: holders = %q and newest version = %d, want %q and 3", name, got, resp.NewestVersion, c.want)
		}
		silent := strings.Join(resp.Silent, "; ")
		if (silent == "") != (c.silent == "") || !strings.Contains(silent, c.silent) {
			t.Errorf("%s: silent = %q, want %q", name, silent, c.silent)
		}
	}
}

func TestShorterPeriodIsOfferedOnceForAllSidecars(t *testing.T) {
	earlier, later := ofSidecar(ended(time.Hour, has("web", "two"))), ended(time.Minute, has("web", "two"))
	later.Agent = "provider:ci/runner/2"
	silent := newWorld(earlier, later).ask(t, "key").Silent
	offers := strings.Count(strings.Join(silent, "; "), "--since")
	if len(silent) != 3 || offers != 1 || !strings.HasPrefix(silent[2], "--since 1m0s") {
		t.Errorf("silent = %q, want both sidecars, and then one period that leaves out both", silent)
	}

	silent = newWorld(ended(time.Hour, has("web", "two"))).ask(t, "key").Silent
	if len(silent) != 1 {
		t.Errorf("silent = %q, want no period for an agent", silent)
	}
}

// A wait that fails quotes only the first sentence.
func TestLackOfRoomComesBeforeItsAdvice(t *testing.T) {
	w := newWorld(open())
	w.forgottenUntil = now.Add(-time.Hour)
	first := w.ask(t, "key").Silent[0]
	if !strings.HasPrefix(first, "member m1 has no room") || !strings.Contains(first, "--since 1h0m0s") {
		t.Errorf("the first sentence is %q, want the cause and then the period", first)
	}
}

func TestAdminWhoOnlyReplacedAVersionIsNoHolder(t *testing.T) {
	for name, c := range map[string]struct {
		read    *adminv1.SecretUse
		holders int
	}{
		"the read of a put":     {&adminv1.SecretUse{Reader: "uid 0", Via: "operator", Version: 2, Count: 1}, 0},
		"one more read":         {&adminv1.SecretUse{Reader: "uid 0", Via: "operator", Version: 2, Count: 2}, 1},
		"a read after the put":  {&adminv1.SecretUse{Reader: "uid 0", Via: "operator", Version: 3, Count: 1}, 1},
		"another admin":         {&adminv1.SecretUse{Reader: "uid 1", Via: "operator", Version: 2, Count: 1}, 1},
		"a remote admin's put":  {&adminv1.SecretUse{Reader: "ci", Via: "admin", Version: 1, Count: 1}, 0},
		"a writer without role": {&adminv1.SecretUse{Reader: "ci", Via: "guest", Version: 1, Count: 1}, 1},
	} {
		w := newWorld()
		w.versions[0].By, w.versions[1].By = "ci", "uid 0 (logged in as uid 1000)"
		if resp := w.ask(t, "key", c.read); len(resp.Holders) != c.holders || len(resp.Uses) != 1 {
			t.Errorf("%s: got %v, want %d holders and the read", name, resp, c.holders)
		}
	}
}

func TestAnswerSaysWhatItLacks(t *testing.T) {
	w := newWorld(open())
	if resp := w.ask(t, "key"); len(resp.Silent) > 0 || resp.UnheardAgents {
		t.Errorf("with everybody reporting: %v, want nothing missing", resp)
	}

	w.members, w.noLeader = []peers.MemberStatus{{ID: "m1"}, {ID: "m2"}}, identity.ErrUnavailable
	w.agents["b"] = &identity.Agent{ID: "b"}
	want := []string{
		"member m1 cannot reach a leader, so the secret may have a newer version",
		"member m2 (no answer): the holders that its agents report are missing",
	}
	if resp := w.ask(t, "key"); !slices.Equal(resp.Silent, want) || !resp.UnheardAgents {
		t.Errorf("got %v, want unheard agents and %q", resp, want)
	}
}

func TestMemberSaysWhatItMayHaveForgotten(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*world)
		silent string
	}{
		"it is not ready yet": {func(w *world) { w.firstReady = nil }, "has just started"},
		"it has just started": {func(w *world) { w.firstReady = &now }, "has just started"},
		"the secret is newer than its start": {func(w *world) {
			w.firstReady, w.versions = &now, []secret.Version{{Number: 1, CreatedAt: now.Add(time.Second)}}
		}, ""},
		"it lacked room in the period": {func(w *world) { w.forgottenUntil = now.Add(-time.Hour) }, "no room"},
		"it lacked room before that":   {func(w *world) { w.forgottenUntil = now.Add(-48 * time.Hour) }, ""},
	} {
		w := newWorld(open())
		c.change(w)
		silent := strings.Join(w.ask(t, "key").Silent, "; ")
		if (silent == "") != (c.silent == "") || !strings.Contains(silent, c.silent) {
			t.Errorf("%s: silent = %q, want %q", name, silent, c.silent)
		}
	}
}

func TestAbsentAgentIsSilentIfReadsAreLost(t *testing.T) {
	for name, c := range map[string]struct {
		world             *world
		lostReads, silent bool
	}{
		"an agent that went down with a removed member": {newWorld(), true, true},
		"an agent that may have moved to that member":   {newWorld(ended(time.Hour)), true, true},
		"a connected agent":                             {newWorld(open()), true, false},
		"an absent agent and complete logs":             {newWorld(), false, false},
	} {
		c.world.lostReads = c.lostReads
		if got := c.world.ask(t, "key").Silent; (len(got) > 0) != c.silent {
			t.Errorf("%s: silent = %q, want a sentence: %v", name, got, c.silent)
		}
	}
}

func TestHolderOfADestroyedSecretIsOld(t *testing.T) {
	resp := newWorld(open(has("web", "three"))).ask(t, "gone")
	if resp.NewestVersion != 0 || len(resp.Holders) != 1 || resp.Holders[0].State != "old" {
		t.Errorf("got %v, want one old holder and no newest version", resp)
	}
}

func TestLargeAnswerKeepsItsOldHolder(t *testing.T) {
	w := newWorld()
	for i := range 30_000 {
		r := ended(time.Hour, has("web", "three"))
		r.Agent = fmt.Sprint("agent-", i)
		w.reports = append(w.reports, r)
	}
	w.reports = append(w.reports, open(has("web", "two")))

	resp := w.ask(t, "key")
	if size := proto.Size(resp); size > 512<<10 || resp.Holders[0].State != "old" || len(resp.Gaps) != 1 {
		t.Errorf("%d bytes, first holder %v, gaps %q: want a bounded list that begins with the old holder, and a gap",
			size, resp.Holders[0], resp.Gaps)
	}
}

func TestHoldersNameTheirMachine(t *testing.T) {
	w := newWorld(ended(time.Hour, has("web", "two")))
	w.agents["a"].Name = "web-1"
	got := w.ask(t, "key", read("web", "vault", 0))
	if len(got.Holders) != 2 || got.Holders[0].Machine != "web-1" || got.Holders[1].Machine != "" {
		t.Errorf("the holders are %v, want one on web-1, and a Vault client without a machine", got.Holders)
	}
	if len(got.Silent) != 1 || !strings.Contains(got.Silent[0], "agent a (web-1)") {
		t.Errorf("the silent agents are %q, want one with its name", got.Silent)
	}
}
