package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

func TestFirstMemberWithoutPeersIsReported(t *testing.T) {
	for name, c := range map[string]struct {
		config        config.Server
		members, want int
	}{
		"the first of three": {config.Server{}, 3, 1},
		"alone":              {config.Server{}, 1, 0},
		"with peers":         {config.Server{Cluster: config.Cluster{Peers: []string{"ca-2:8443"}}}, 3, 0},
		"one that joined":    {config.Server{JoinTokenFile: "/token"}, 3, 0},
		"a pod":              {config.Server{Kubernetes: config.Kubernetes{StatefulSet: "countersign"}}, 3, 0},
	} {
		var x checks.Report
		examineFirstMember(&x, &c.config, c.members)
		if len(x.Findings) != c.want {
			t.Errorf("%s: found %v, want %d findings", name, x.Findings, c.want)
		}
	}
}

func TestMeshLabelWithoutTheMeshIsReported(t *testing.T) {
	bank := metav1.PartialObjectMetadataList{
		ListMeta: metav1.ListMeta{Continue: "next"},
		Items:    []metav1.PartialObjectMetadata{{ObjectMeta: metav1.ObjectMeta{Name: "bank"}}},
	}
	pods := config.Kubernetes{Cluster: "main", StatefulSet: "countersign"}
	withMesh := pods
	withMesh.Mesh.Listen = ":10250"
	onlyTokens := withMesh
	onlyTokens.Mesh.Tokens.Only = true
	for name, c := range map[string]struct {
		config   config.Kubernetes
		labelled metav1.PartialObjectMetadataList
		err      error
		want     string
	}{
		"the mesh is off":        {pods, bank, nil, "warning: .*bank, and more"},
		"the webhook of SPIRE":   {onlyTokens, bank, nil, "warning: .*bank"},
		"the mesh is on":         {withMesh, bank, nil, "^$"},
		"members on machines":    {config.Kubernetes{}, bank, nil, "^$"},
		"no label":               {config: pods, want: "^$"},
		"the API server is down": {config: pods, err: errors.New("no answer"), want: "notice: .*no answer"},
	} {
		var x checks.Report
		examineMeshLabels(t.Context(), &x, &c.config,
			func(context.Context, string) (metav1.PartialObjectMetadataList, error) { return c.labelled, c.err })
		got := ""
		for _, f := range x.Findings {
			got += f.Severity + ": " + f.What
		}
		if !regexp.MustCompile(c.want).MatchString(got) {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}

func TestRecordsOfUnfollowedResourcesAreReported(t *testing.T) {
	off := config.Kubernetes{Cluster: "main", StatefulSet: "countersign"}
	on := off
	on.Resources = true
	for name, c := range map[string]struct {
		config   config.Kubernetes
		managers []string
		want     string // the noun of the finding's command; empty: no finding
	}{
		"entries":             {off, []string{"", "workloadidentity/main/web", "workloadidentity/main/db"}, "entry"},
		"a rule":              {off, []string{"intention/main/shop/web"}, "intention"},
		"a partner":           {off, []string{"federatedtrustdomain/main/other"}, "federation"},
		"a cluster":           {off, []string{"kubecluster/main/west"}, "kube"},
		"they are followed":   {on, []string{"workloadidentity/main/web"}, ""},
		"of others":           {off, []string{"workloadidentity/main-2/web", "git/main/web", ""}, ""},
		"members on machines": {config.Kubernetes{Cluster: "main"}, []string{"workloadidentity/main/web"}, ""},
	} {
		var x checks.Report
		examineUnfollowed(&x, &c.config, slices.Values(c.managers))
		var got, want []string
		for _, f := range x.Findings {
			got = append(got, f.Command)
		}
		if c.want != "" {
			want = []string{"countersign " + c.want + " list -o wide"}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: the findings have the commands %q, want %q", name, got, want)
		}
	}
}

func TestAgentWithUnlistedTPMIsReported(t *testing.T) {
	listed, removed := strings.Repeat("a", 64), strings.Repeat("b", 64)
	file := filepath.Join(t.TempDir(), "tpm-keys")
	if err := os.WriteFile(file, []byte(listed+"  db-1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	key := func(hash string) []identity.Selector {
		return []identity.Selector{identity.Selector(identity.SelectorTPMKey + ":" + hash)}
	}
	agents := func(after string, _ int) ([]*identity.Agent, string) {
		if after == "" {
			return []*identity.Agent{{ID: "listed", Selectors: key(listed)}, {ID: "token"}}, "token"
		}
		return []*identity.Agent{
			{ID: "removed", Selectors: key(removed)}, {ID: "banned", Selectors: key(removed), Banned: true},
		}, ""
	}
	for path, want := range map[string]string{file: "agent removed", file + ".missing": "tpm.keys_file"} {
		var x checks.Report
		examineTPMAgents(&x, path, agents)
		if len(x.Findings) != 1 || x.Findings[0].Where != want {
			t.Errorf("%s: found %v, want only %s", path, x.Findings, want)
		}
	}
}

func TestMemberReportsItsSharedSettings(t *testing.T) {
	c := testConfig(t)
	if got := sharedSettings(c); got == nil || len(got) > 0 {
		t.Errorf("the defaults give %#v, want an empty map", got)
	}
	c.Drafts.WIT, c.CA.Rotation, c.JWTIssuer = true, config.RotationManual, "spire"
	m, _, _ := startMember(t, c)
	info, err := peers.ParseMemberInfo(m.info())
	want := map[string]string{
		"drafts.wit": "set", "ca.rotation": "manual", "x509_ttl": "1h", "jwt_ttl": "5m", "ca.ttl": "365d",
		"jwt_issuer": "spire",
	}
	if err != nil || !maps.Equal(info.Settings, want) {
		t.Errorf("settings = %v, %v, want %v", info.Settings, err, want)
	}
}

// An upgrade restarts a member only if its configuration passes, which keeps the wrong package from stopping it.
func TestPreflightKnowsWhetherTheBuildHasPKCS11(t *testing.T) {
	const uri = "pkcs11:token=ca;object=key?module-path=/dev/null&pin-source=/dev/null"
	for name, set := range map[string]func(*config.Server){
		"seal.key": func(c *config.Server) { c.Seal.Key = uri },
		"ca.key":   func(c *config.Server) { c.CA.Key = uri },
	} {
		c := testConfig(t)
		set(c)
		faults, _ := Preflight(t.Context(), c, func(string) error { return nil })
		if got, want := errors.Is(errors.Join(faults...), hsm.ErrToken), hsm.Available() != nil; got != want {
			t.Errorf("%s: the faults are %v, want one about PKCS#11: %v", name, faults, want)
		}
	}
}

func TestPreflightReportsAnUnknownSchemeOfTheAuthoritysKey(t *testing.T) {
	for uri, want := range map[string]bool{
		"vault:transit/k": true, "gcpkms:k": true, "PKCS11:object=k": true,
		"": false, "pkcs11:object=k": false, "awskms:key-id=k": false, "cloudkms:k": false, "azurekms:name=k": false,
	} {
		c := testConfig(t)
		c.CA.Key, c.CA.OldKeys = uri, []string{uri}
		faults, doubts := Preflight(t.Context(), c, func(string) error { return nil })
		for setting, found := range map[string][]error{"ca.key": faults, "ca.old_keys": doubts} {
			if got := strings.Contains(fmt.Sprint(found), setting+": unknown key URI scheme"); got != want {
				t.Errorf("%s %q: got %v, want an error about the scheme: %v", setting, uri, found, want)
			}
		}
	}
}

func TestPreflightReadsThePIN(t *testing.T) {
	settings := map[string]func(*config.Server, string){"ca.key": func(c *config.Server, uri string) { c.CA.Key = uri }}
	if hsm.Available() == nil { // otherwise that is all that is said of these
		settings["seal.key"] = func(c *config.Server, uri string) { c.Seal.Key, c.Backup.Key = uri, uri }
		settings["backup.key"] = func(c *config.Server, uri string) { c.Backup.Key = uri }
	}
	for _, token := range []struct {
		pin, module string
		mode        os.FileMode
		want        error
	}{
		{"1234", "/dev/null", 0o600, nil},
		{"1234", "/dev/null", 0o644, hsm.ErrPIN},
		{"\n", "/dev/null", 0o600, hsm.ErrPIN},
		{"1234", "/nonexistent.so", 0o600, os.ErrNotExist},
	} {
		pin := filepath.Join(t.TempDir(), "pin")
		if err := errors.Join(os.WriteFile(pin, []byte(token.pin), 0o600), os.Chmod(pin, token.mode)); err != nil {
			t.Fatal(err)
		}
		for name, set := range settings {
			c := testConfig(t)
			set(c, "pkcs11:token=ca;object=key?module-path="+token.module+"&pin-source="+pin)
			faults, doubts := Preflight(t.Context(), c, func(string) error { return nil })
			found := errors.Join(append(faults, doubts...)...)
			for _, kind := range []error{hsm.ErrPIN, os.ErrNotExist} {
				if errors.Is(found, kind) != errors.Is(token.want, kind) {
					t.Errorf("%s with %+v: got %v", name, token, found)
				}
			}
		}
	}
}
