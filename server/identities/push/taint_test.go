package push

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

// taint has every agent of the crowd report so many tainted SVIDs.
func (c *crowd) taint(svids int) {
	for _, s := range c.sessions {
		c.h.setTainted(s, svids)
	}
}

// turns returns the streams that were given a turn since the last call.
func (c *crowd) turns() (given []*Session) {
	for _, s := range c.sessions {
		if s.takeMail().turn {
			given = append(given, s)
		}
	}
	return given
}

func TestTurnsFollowAsAgentsFinish(t *testing.T) {
	for name, finish := range map[string]func(*crowd, []*Session){
		"they report": func(c *crowd, given []*Session) {
			for _, s := range given {
				c.h.setTainted(s, 5) // no second turn for one that is half done
				c.h.setTainted(s, 0)
			}
		},
		"they leave": func(c *crowd, given []*Session) {
			for _, s := range given {
				c.h.RemoveSession(s)
			}
		},
		"they stay silent": func(*crowd, []*Session) { time.Sleep(toldFor); synctest.Wait() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const agents, each = 100, 15
				c := newCrowd(t, agents, each)
				c.taint(1 << 20) // more than they have
				total := 0
				for given := c.turns(); len(given) > 0; given = c.turns() {
					if want := min(maxTold/(each+1), agents-total); len(given) != want {
						t.Fatalf("%d agents have a turn after %d, want %d", len(given), total, want)
					}
					total += len(given)
					finish(c, given)
				}
				if total != agents || c.h.line.told != 0 || c.h.line.len() != 0 {
					t.Errorf("%d turns; %d still count, %d streams are in line", total, c.h.line.told, c.h.line.len())
				}
			})
		})
	}
}

func TestChangeOfNamesPassesATaint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 100, 15)
		c.taint(16)
		c.change("one", func(e *identity.Entry) { e.SPIFFEID = "other" })
		for _, s := range c.turns()[:2] {
			c.h.setTainted(s, 0)
		}
		if len(c.lone.takeMail().changed) != 1 {
			t.Error("it waits for the end of the taint")
		}
		c.h.EndAll(errReplaced, true)
	})
}

func TestSecondTaintGivesNewTurnsByItsOwnCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const agents, svids = maxTold + 88, 16
		c := newCrowd(t, agents, svids-1)
		defer c.h.EndAll(errReplaced, true)
		tainted := []identity.Ending{{ID: "first", Tainted: true}, {ID: "second", Tainted: true}}
		c.h.followTaints(&identity.Bundle{Ending: tainted[:1]})
		c.taint(1) // these turns are posted, but not sent

		c.h.followTaints(&identity.Bundle{Ending: tainted})
		for i, s := range c.sessions {
			if m := s.takeMail(); m.turn || !m.bundles {
				t.Fatalf("agent %d gets a turn: %v, and the bundle: %v; want only the bundle", i, m.turn, m.bundles)
			}
		}

		c.taint(svids)
		served := 0
		for given := c.turns(); len(given) > 0; given = c.turns() {
			if len(given)*svids > maxTold {
				t.Fatalf("%d SVIDs are replaced at once, want at most %d", len(given)*svids, maxTold)
			}
			for _, s := range given {
				c.h.setTainted(s, 0)
			}
			served += len(given)
		}
		if served != agents {
			t.Errorf("the second taint gave %d turns, want %d", served, agents)
		}
	})
}

// Acknowledgements are handled concurrently, so one that was counted by an older bundle may come last.
func TestOlderBundleEndsNoTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 1, 1)
		defer c.h.EndAll(errReplaced, true)
		tainted := []identity.Ending{{ID: "first", Tainted: true}, {ID: "second", Tainted: true}}
		c.h.followTaints(&identity.Bundle{Ending: tainted})
		c.taint(1)

		c.h.followTaints(&identity.Bundle{Ending: tainted[:1]})
		c.h.followTaints(&identity.Bundle{Ending: tainted})
		if left := len(c.turns()); left != 1 {
			t.Errorf("%d turns are left, want 1", left)
		}
	})
}

// endingState is a state whose bundle has authorities that end.
type endingState struct {
	state.Reader
	ending []identity.Ending
}

func (s endingState) Bundle() *identity.Bundle {
	b := *s.Reader.Bundle()
	b.Ending = s.ending
	return &b
}

func TestOnlyANewTaintRestartsATurn(t *testing.T) {
	for name, tt := range map[string]struct {
		jwt, tainted, want bool
	}{
		"a second taint":             {tainted: true, want: true},
		"a taint of a JWT authority": {tainted: true, jwt: true},
		"an ordinary rotation":       {},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(t *testing.T, r *rig) {
				first, second := identity.Ending{ID: "first", Tainted: true}, identity.Ending{ID: "second"}
				second.Tainted = tt.tainted
				if tt.jwt {
					second.ID = slices.Collect(maps.Keys(r.Bundle().JWT))[0]
				}

				p := r.connect("agent")
				defer p.hangUp()
				getsTurn := func() (turn bool) {
					p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{
						Tells: true, Uses: []*nodev1.Ack_Use{{Authority: first.ID, Svids: 1}},
					}}}
					for m := p.next(); m != nil; m = p.next() {
						turn = turn || m.GetState().GetYourTurn()
					}
					return turn
				}

				// The state has the first taint, but the hub has not announced it yet.
				r.Reader = endingState{r.Reader, []identity.Ending{first}}
				if !getsTurn() {
					t.Fatal("the first taint gave no turn")
				}

				r.Reader = endingState{r.Reader, []identity.Ending{first, second}}
				r.Apply([]identity.Change{{Bundle: true}})
				if m := p.next(); m.GetState().GetBundles() == nil {
					t.Fatalf("the member sent %v, want the bundle", m)
				}
				if got := getsTurn(); got != tt.want {
					t.Errorf("the agent got another turn: %v, want %v", got, tt.want)
				}
			})
		})
	}
}

func TestWhoGetsATurn(t *testing.T) {
	for name, tt := range map[string]struct {
		under string
		want  bool
	}{
		"tainted":                  {"tainted", true},
		"only retiring":            {"retiring", false},
		"not known to this member": {"other", false},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(t *testing.T, r *rig) {
				ending := []identity.Ending{{ID: "tainted", Tainted: true}, {ID: "retiring"}}
				r.Reader = endingState{r.Reader, ending}
				p := r.connect("agent")
				defer p.hangUp()
				p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{
					Tells: true, Uses: []*nodev1.Ack_Use{{Authority: tt.under, Svids: 1}},
				}}}
				if m := p.next(); m.GetState().GetYourTurn() != tt.want {
					t.Errorf("the member sends %v", m)
				}
			})
		})
	}
}

func TestTurnBringsATaintThatWasNotAnnouncedYet(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p := r.connect("agent")
		defer p.hangUp()

		// The agent reports after the state has changed, but before the hub has been told of the change.
		r.Reader = endingState{r.Reader, []identity.Ending{{ID: "old", Tainted: true}}}
		p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{
			BundleSequence: r.Bundle().Sequence, Tells: true,
			Uses: []*nodev1.Ack_Use{{Authority: "old", Svids: 1}},
		}}}

		state := p.next().GetState()
		if !state.GetYourTurn() {
			t.Fatalf("the member sent %v, want a turn", state)
		}
		if ending := state.GetBundles().GetOwn().GetEnding(); len(ending) != 1 || !ending[0].GetTainted() {
			t.Errorf("the turn names the ending authorities %v, want the tainted one", ending)
		}
	})
}
