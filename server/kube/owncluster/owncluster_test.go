package owncluster

import (
	"context"
	"encoding/pem"
	"testing"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/servertest"
)

// configMap is an API server that holds one published bundle.
type configMap struct {
	API
	root []byte
}

func (configMap) ConfigMapName() string { return "countersign/bundle" }

func (c configMap) Bundle(context.Context) (*kube.PublishedBundle, error) {
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.root})
	return &kube.PublishedBundle{Data: map[string]string{kube.BundlePEM: string(text)}}, nil
}

func TestClaimsOnlyItsOwnConfigMap(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	for ours, root := range map[bool][]byte{true: m.State.Bundle().X509[0], false: servertest.NewUpstream(t).Root.Raw} {
		claimed, rival := false, false
		s, err := New(Config{Self: m.Self, State: m.State, Home: Settings{
			API: configMap{root: root}, Cluster: "home", Kubeconfig: "unused", Forms: true,
			Data:      func(*identity.Bundle) (map[string]string, error) { return nil, nil },
			Unclaimed: func() bool { return !claimed },
			Claim:     func() error { claimed = true; return nil },
			Rival:     func(error) { rival = true },
		}})
		m.State.Must(err)
		if err := s.publishBundle(t.Context()); (err == nil) != ours || rival == ours ||
			(s.CheckClaimed() == nil) != ours {
			t.Errorf("ours %t: claimed %t, rival %t, %v", ours, claimed, rival, err)
		}
	}
}

func TestConfigMapFromBeforeAnExtendedRootIsOurs(t *testing.T) {
	root := roottest.New(t)
	s, api := new(Service), configMap{root: root.Raw}
	s.cfg.Home.API = api
	found, err := api.Bundle(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for ours, own := range map[bool]roottest.Root{true: root.Extended(t), false: roottest.New(t)} {
		if err := s.checkSameCluster(&identity.Bundle{X509: [][]byte{own.Raw}}, found); (err == nil) != ours {
			t.Errorf("got the error %v, want the ConfigMap accepted: %t", err, ours)
		}
	}
}
