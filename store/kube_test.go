package store

import (
	"bytes"
	"encoding/json"
	"os"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func joinedCluster() identity.KubeCluster {
	return identity.KubeCluster{
		Name: "edge", Issuer: "i", Audience: "a", Kubeconfig: identity.KubeconfigJoined, APIServer: "https://edge.test",
	}
}

func kubeCredential(version byte) identity.KubeCredential {
	return identity.KubeCredential{
		Account: "ns/sa", SealedToken: append(sealedUnder(1), version), IssuedAt: now, ExpiresAt: now.Add(time.Hour),
	}
}

func TestJoinedClustersNeedLevel5(t *testing.T) {
	_, w, l := newStoreAt(t, 1)
	ctx := t.Context()
	noErr(t, w.SetLevel(ctx, level4))
	proposed := len(l.cmds)
	_, err := w.PutKubeCluster(ctx, joinedCluster(), false)
	wantErr(t, err, identity.ErrPrecondition, "a joined kube cluster", "level 5")
	_, err = w.ReplaceKubeCluster(ctx, joinedCluster())
	wantErr(t, err, identity.ErrPrecondition, "level 5")
	wantErr(t, w.RenewKubeCredential(ctx, "edge", 1, kubeCredential(1)), identity.ErrPrecondition, "level 5")
	wantErr(t, w.Reseal(ctx, identity.SealedValue{Record: kubeTable.name}, sealedUnder(1)),
		identity.ErrPrecondition, "level 5")
	if len(l.cmds) != proposed {
		t.Error("a command was proposed below its level")
	}
}

func TestKubeCredentialStaysWithItsAPIServer(t *testing.T) {
	for name, tc := range map[string]struct {
		edit func(*identity.KubeCluster)
		kept bool
	}{
		"the same":        {func(*identity.KubeCluster) {}, true},
		"another default": {func(k *identity.KubeCluster) { k.DefaultID = "/x" }, true},
		"another address": {func(k *identity.KubeCluster) { k.APIServer += ":1" }, false},
		"another name":    {func(k *identity.KubeCluster) { k.APIServerName = "x" }, false},
		"another CA":      {func(k *identity.KubeCluster) { k.CAPEM = []byte("x") }, false},
		"not joined":      {func(k *identity.KubeCluster) { *k = cluster("edge") }, false},
	} {
		t.Run(name, func(t *testing.T) {
			s, w, _ := newStoreAt(t, 1)
			ctx, k := t.Context(), joinedCluster()
			noErr(t, w.SetLevel(ctx, Level))
			k.Credential = kubeCredential(1)
			first := must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, k, false))
			noErr(t, w.RenewKubeCredential(ctx, "edge", first.Revision, kubeCredential(2)))
			if got, _ := s.KubeCluster("edge"); got.Revision != first.Revision {
				t.Errorf("a renewal has changed the revision from %d to %d", first.Revision, got.Revision)
			}
			if all := s.SealedValues(); len(all) != 1 || !bytes.Equal(all[0].AD, k.TokenAD(s.td)) {
				t.Errorf("the token would be resealed as %+v", all)
			}

			k = joinedCluster()
			tc.edit(&k)
			next := must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, k, true))
			var want []byte
			if tc.kept {
				want = kubeCredential(2).SealedToken
			}
			if !bytes.Equal(next.Credential.SealedToken, want) {
				t.Errorf("the token is %x, want %x", next.Credential.SealedToken, want)
			}
			if err := w.RenewKubeCredential(ctx, "edge", first.Revision, kubeCredential(3)); name == "the same" {
				noErr(t, err)
			} else {
				wantErr(t, err, identity.ErrPrecondition, "changed while")
			}
			wantErr(t, w.RenewKubeCredential(ctx, "gone", 1, kubeCredential(3)), identity.ErrPrecondition)
			noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s))))
			checkConsistent(t, s)
		})
	}
}

func TestEntriesAfterSample(t *testing.T) {
	sample := bytes.TrimSpace(must[[]byte](t)(os.ReadFile("testdata/kube-cluster-level10.json")))
	var k identity.KubeCluster
	noErr(t, json.Unmarshal(sample, &k))
	if again := must[[]byte](t)(json.Marshal(k)); !bytes.Equal(again, sample) {
		t.Errorf("the cluster is stored again as %s, want %s", again, sample)
	}

	s, w, _ := newStoreAt(t, level9)
	own := cluster("main")
	own.EntriesAfter = k.EntriesAfter
	_, err := w.PutKubeCluster(t.Context(), own, false)
	wantErr(t, err, identity.ErrPrecondition, "level 10")

	noErr(t, w.SetLevel(t.Context(), level10))
	must[identity.KubeCluster](t)(w.PutKubeCluster(t.Context(), own, false))
	must[identity.KubeCluster](t)(w.ReplaceKubeCluster(t.Context(), cluster("main")))
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s))))
	if got, _ := s.KubeCluster("main"); !got.EntriesAfter.Equal(k.EntriesAfter) {
		t.Errorf("after a replacement and a restore, EntriesAfter = %v, want %v", got.EntriesAfter, k.EntriesAfter)
	}
}
