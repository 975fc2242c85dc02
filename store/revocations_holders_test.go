package store

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

func namedStore(t *testing.T) (*Store, *Writer) {
	s, w, _ := newStore(t)
	must[identity.Authority](t)(w.CreateAuthority(t.Context(), authority(identity.AuthorityX509, "a")))
	return s, w
}

// issuedOn returns what a proxy reads of an SVID that is issued now. All have one ID.
func issuedOn(t *testing.T, s *Store, w origin.Workload) *revocation.SVID {
	w.Entry, w.Selectors = &identity.Entry{ID: "e"}, sel("k8s:node-name:n1", "k8s:pod-uid:1")
	id := spiffeid.RequireFromPath(td, "/web")
	v := &revocation.SVID{ID: id, Basis: w.Basis(), Issued: now, Signed: now, Stamp: s.Stamp(id)}
	copy(v.Stamp.Tags[:], w.LastingTags())
	v.Mark = must[revocation.Mark](t)(s.Revocations().MarkFor(id, now))
	return v
}

func TestClusterName(t *testing.T) {
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(t.Context(), level5))
	must[identity.Authority](t)(w.CreateAuthority(t.Context(), authority(identity.AuthorityX509, "a")))
	if s.ClusterName() != 0 {
		t.Error("the cluster has a name at level 5")
	}
	other, otherWriter := namedStore(t)
	r := must[revocation.Record](t)(otherWriter.Revoke(t.Context(),
		revocation.Earlier(spiffeid.RequireFromPath(td, "/web"), now, time.Hour, 0)))
	noErr(t, w.RestoreRevocation(t.Context(), r))
	if back, ok := s.Revocation(r.ID); !ok || back.NamesCluster() || !r.NamesCluster() {
		t.Errorf("%+v is put back as %+v: want it to lose the fields of level 6", r, back)
	}
	noErr(t, w.SetLevel(t.Context(), Level))
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s))))
	if got, want := s.ClusterName(), other.ClusterName(); got == 0 || got != want {
		t.Errorf("name = %d, want %d, whether the level or the authority comes first", got, want)
	}
}

func TestBanCoversTheWholeMachine(t *testing.T) {
	for name, sameMachine := range map[string]func(*identity.Agent){
		"ID":          func(a *identity.Agent) { a.ID = agent("same").ID },
		"node":        func(a *identity.Agent) { a.KubeCluster, a.KubeNode = "west", "n1" },
		"common name": func(a *identity.Agent) { a.Selectors = sel("agent:x509-cn:n1") },
	} {
		t.Run(name, func(t *testing.T) {
			s, w := namedStore(t)
			attest := func(a identity.Agent) *revocation.SVID {
				return issuedOn(t, s, origin.Workload{Agent: new(must[identity.Agent](t)(w.PutAgent(t.Context(), a)))})
			}
			evicted, banned := agent("first"), agent("second")
			sameMachine(&evicted)
			sameMachine(&banned)
			earlier, others := attest(evicted), attest(agent("other"))
			noErr(t, w.EvictAgent(t.Context(), evicted.ID))
			later := attest(banned)

			wantErr(t, w.BanAndRevoke(t.Context(), revocation.Record{ID: banned.ID}), identity.ErrInvalid)
			if a, _ := s.Agent(banned.ID); a.Banned {
				t.Error("a refused command has banned the agent")
			}
			before := s.Revision()
			noErr(t, w.BanAndRevoke(t.Context(),
				revocation.Earlier(spiffeid.RequireFromString(banned.ID), now, time.Hour, 0)))
			if a, _ := s.Agent(banned.ID); !a.Banned || s.Revision() != before+1 {
				t.Errorf("banned = %v after %d writes, want it after one", a.Banned, s.Revision()-before)
			}
			set := s.Revocations()
			if set.Covers(earlier, now) == nil || set.Covers(later, now) == nil || set.Covers(others, now) != nil {
				t.Error("want the SVIDs from before and after the eviction covered, and no other machine's")
			}
			noErr(t, w.EndBan(t.Context(), banned.ID))
			if set.Covers(attest(banned), now) != nil {
				t.Error("an SVID from after the ban is covered")
			}
			checkConsistent(t, s)
		})
	}
}

func TestRemovedKubeClusterCoversItsPodsOnly(t *testing.T) {
	for _, kubeconfig := range []string{"", "/watched"} {
		s, w := namedStore(t)
		register := func(name string) *identity.KubeCluster {
			k := cluster(name)
			k.Kubeconfig = kubeconfig
			return new(must[identity.KubeCluster](t)(w.PutKubeCluster(t.Context(), k, false)))
		}
		pod := func(k *identity.KubeCluster) *revocation.SVID { return issuedOn(t, s, origin.Workload{Cluster: k}) }
		unstamped := func(v *revocation.SVID) *revocation.SVID {
			v.Stamp = revocation.Stamp{}
			return v
		}
		west, twin := register("west"), register("east")
		for n := 0; pod(twin).Basis[0] != pod(west).Basis[0]; n++ { // until it has the same four bits
			twin = register(fmt.Sprint("east-", n))
		}
		a := agent("n2")
		a.Kind, a.KubeCluster, a.KubeNode = "kube", "west", "n2"
		served := origin.Workload{Cluster: west, Agent: new(must[identity.Agent](t)(w.PutAgent(t.Context(), a)))}
		cases := map[string]struct {
			svid *revocation.SVID
			want bool
		}{
			"its pod":                      {pod(west), true},
			"the twin's pod":               {pod(twin), false},
			"of level 5, by an agent":      {unstamped(issuedOn(t, s, served)), true},
			"of level 5, without an agent": {unstamped(pod(west)), kubeconfig == ""},
			"of level 5, the twin's":       {unstamped(pod(twin)), false},
		}
		r := revocation.Earlier(must[spiffeid.ID](t)(revocation.KubeClusterID(td, "west")), now, time.Hour, 0)
		noErr(t, w.DeleteKubeClusterAndRevoke(t.Context(), r))
		wantErr(t, w.DeleteKubeClusterAndRevoke(t.Context(), r), identity.ErrNotFound)
		for name, c := range cases {
			if got := s.Revocations().Covers(c.svid, now) != nil; got != c.want {
				t.Errorf("kubeconfig %q, %s: covered = %v, want %v", kubeconfig, name, got, c.want)
			}
		}
		if s.Revocations().Covers(pod(register("west")), now) != nil {
			t.Errorf("kubeconfig %q: a pod of the next registration is covered", kubeconfig)
		}
		checkConsistent(t, s)
	}
}

func TestPersonIsPutBackWhileTheLevelIsHeld(t *testing.T) {
	_, lost := namedStore(t)
	r := revocation.Earlier(spiffeid.RequireFromPath(td, "/web"), now, time.Hour, 0)
	r.People = []string{"company/abc"}
	r = must[revocation.Record](t)(lost.Revoke(t.Context(), r))

	s, w, _ := newStoreAt(t, level5)
	_, err := w.Revoke(t.Context(), r)
	wantErr(t, err, identity.ErrPrecondition, "finish the upgrade")
	must[revocation.Record](t)(w.Revoke(t.Context(), floorAt(now.Add(time.Minute))))
	noErr(t, w.RestoreRevocation(t.Context(), r))
	if back, ok := s.Revocation(r.ID); !ok || !r.AddsPeopleTo(back) {
		t.Fatalf("at level 5 the record is %+v, want it with its revision and without people", back)
	}
	noErr(t, w.SetLevel(t.Context(), Level))
	noErr(t, w.RestoreRevocation(t.Context(), r))
	if back, _ := s.Revocation(r.ID); len(back.People) != 1 {
		t.Errorf("after the upgrade the record is %+v, want it with its people", back)
	}
}
