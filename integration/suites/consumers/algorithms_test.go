//go:build integration

package consumers

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const postQuantumCA = "ca: {algorithm: ml-dsa-65, jwt_algorithm: ML-DSA-65}\n"

func newOpenSSL(t *testing.T) verifier {
	program := cluster.Tool("openssl/bin/openssl")
	harness.NeedCondaProgram(t, program)
	return verifier{name: "OpenSSL 4", verify: each(func(w *harness.World, folder, bundle string) error {
		svid := filepath.Join(folder, "svid.pem")
		return refusal(runTool(w, "", nil, program, "verify", "-x509_strict", "-CAfile", bundle,
			"-untrusted", svid, svid))
	})}
}

func (w *consumerWorld) workloadClient() *workloadapi.Client {
	client, err := workloadapi.New(w.Ctx, workloadapi.WithAddr(w.Node.Endpoint()))
	w.Must(err)
	w.T.Cleanup(func() { client.Close() })
	return client
}

// meshAndGoLoads returns calls through two of our proxies, and between two programs with go-spiffe.
func (w *consumerWorld) meshAndGoLoads(client *consumerPeer, goServer string) consumerLoads {
	w.Rule("caller", "echo", "--allow")
	out, _ := w.Link("caller", "echo", w.EchoProgram())
	return consumerLoads{"our proxies": out.Call, "go-spiffe": client.get(goServer, w.IDOf("web"))}
}

// TestAlgorithmsUnderTraffic takes both authorities of three members from P-256 to P-384, to ML-DSA and back.
func TestAlgorithmsUnderTraffic(t *testing.T) {
	harness.Slow(t, "openssl")
	openssl := newOpenSSL(t)
	w := &consumerWorld{AccessWorld: harness.NewAccessWorld(t, 3, "x509_ttl: 30s\njwt_ttl: 30s\nmax_staleness: 1m\n")}
	client, goServer, agent := w.peer("client"), w.peer("web").serve(), w.workloadClient()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	app := w.serveHTTP(l, func(*http.Request) string { return "hello" })

	loads := w.meshAndGoLoads(client, goServer)
	loads["Envoy as a server"] = client.get(w.sdsRecipe("Server", "web", app), w.IDOf("web"))
	loads["Envoy as a client"] = httpLoad("http://"+w.sdsRecipe("Client", "client", goServer), nil, w.IDOf("client"))
	keys, err := workloadapi.NewJWTSource(w.Ctx, workloadapi.WithClient(agent))
	w.Must(err)
	defer keys.Close()
	tokens := 0
	loads["JWT-SVIDs"] = func() error {
		tokens++
		svid, err := agent.FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: fmt.Sprint("audience-", tokens)})
		if err != nil {
			return err
		}
		_, byAgent := agent.ValidateJWTSVID(w.Ctx, svid.Marshal(), svid.Audience[0])
		_, byLibrary := jwtsvid.ParseAndValidate(svid.Marshal(), keys, svid.Audience)
		return errors.Join(byAgent, byLibrary)
	}

	// verify wants no trace of the earlier algorithm in what workloads have.
	verify := func(want identity.Algorithm) error {
		svid, err := client.Source.GetX509SVID()
		if err != nil {
			return err
		}
		set, err := keys.GetJWTBundleForTrustDomain(svid.ID.TrustDomain())
		if err != nil {
			return err
		}
		got := []identity.Algorithm{identity.AlgorithmOf(svid.Certificates[1].PublicKey)}
		for _, root := range w.BundleRoots() {
			got = append(got, identity.AlgorithmOf(root.PublicKey))
		}
		for _, key := range set.JWTAuthorities() {
			got = append(got, identity.AlgorithmOf(key))
		}
		if !slices.Equal(got, []identity.Algorithm{want, want, want}) {
			return fmt.Errorf("the issuer, the roots and the JWT keys have %v, want one of each with %s", got, want)
		}
		return nil
	}
	for _, alg := range []identity.Algorithm{identity.P384, identity.MLDSA65, identity.P256} {
		rotate := func(kind string) error {
			args := []string{"bundle", "rotate", "--kind", kind, "--algorithm", string(alg)}
			if alg.PostQuantum() {
				args = append(args, "--accept")
			}
			_, err := w.Admin(w.Ctx, append(args, "--watch", "--timeout", "5m")...)
			return err
		}
		t.Logf("changing to %s", alg)
		w.underLoad(loads, func() error {
			jwt := make(chan error)
			go func() { jwt <- rotate("jwt") }()
			return errors.Join(rotate("x509"), <-jwt)
		})
		w.Eventually("workloads have only "+string(alg), func() error { return verify(alg) })

		dir := filepath.Join(w.Dir, string(alg))
		w.MustAdmin("x509", "mint", "--id", w.IDOf("client"), "--write", dir)
		w.Must(openssl.verify(w.World, []try{{folder: dir, bundle: dir + "/bundle.pem"}})[0])
		said, err := runTool(w.World, "GET / HTTP/1.0\r\n\r\n", nil, cluster.Tool("openssl/bin/openssl"), "s_client",
			"-quiet", "-verify_return_error", "-connect", goServer, "-CAfile", dir+"/bundle.pem",
			"-cert", dir+"/svid.pem", "-cert_chain", dir+"/svid.pem", "-key", dir+"/key.pem")
		want := w.IDOf("client")
		if alg.PostQuantum() { // see "OpenSSL and Go" in docs/reference/algorithms.md
			want = "alert certificate required"
		}
		if !strings.Contains(said, want) {
			t.Errorf("with %s, OpenSSL's output lacks %q: %v: %s", alg, want, err, said)
		}
	}
}

// TestPostQuantumWorkloadKeys runs an agent with key_type ml-dsa-65.
func TestPostQuantumWorkloadKeys(t *testing.T) {
	w := newConsumerWorld(t, func(c *cluster.Cluster) {
		c.ServerYAML += postQuantumCA
		c.AgentYAML += "key_type: ml-dsa-65\n"
	})
	client := w.peer("client")
	svid, err := client.Source.GetX509SVID()
	w.Must(err)
	if got := svid.Certificates[0].PublicKeyAlgorithm; got != x509.MLDSA {
		t.Fatalf("the SVID has a key of %v, want ML-DSA", got)
	}
	for name, once := range w.meshAndGoLoads(client, w.peer("web").serve()) {
		w.Eventually(name, once)
	}
}

// TestPostQuantumPartner has w.partner, which is classical, federate with a trust domain that has only ML-DSA keys.
func TestPostQuantumPartner(t *testing.T) {
	them := newFederatedWorld(t, func(c *cluster.Cluster) { c.ServerYAML += postQuantumCA })
	w := them.partner
	w.Eventually("a call to the partner", w.peer("client").get(them.peer("web").serve(), them.IDOf("web")))
	token, err := them.workloadClient().FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: "us"})
	w.Must(err)
	agent := w.workloadClient()
	_, err = agent.ValidateJWTSVID(w.Ctx, token.Marshal(), "us")
	w.Must(err)

	w.entryFor("files")
	dir, conf := t.TempDir(), filepath.Join(w.Dir, "files.yaml")
	harness.WriteFile(t, conf, []byte("version: 1\nfolders: [{path: "+dir+", files: [{name: map, format: bundle_map}, "+
		"{name: jwks, format: jwks, holds: [federated]}, {name: pem, holds: [federated]}]}]\n"))
	w.launch("files", w.EnvOf("files"), filepath.Join(harness.Bin, "countersign-agent"), "files", "-c", conf)
	published := func(want bool) func() error {
		return func() error {
			if roots, err := certificatesIn(dir + "/pem"); len(roots) != 1 || !identity.UsesPostQuantum(roots[0]) {
				return fmt.Errorf("the PEM file has %d roots (%v), want the partner's", len(roots), err)
			}
			docs := map[string]string{}
			for _, name := range []string{"map", "jwks"} {
				data, err := os.ReadFile(filepath.Join(dir, name))
				if err != nil {
					return err
				}
				docs["the file "+name] = string(data)
			}
			for _, format := range []string{"jwks", "spiffe"} {
				docs["bundle show as "+format] = w.MustAdmin("bundle", "show", them.TrustDomain, "--format", format)
			}
			for name, doc := range docs {
				if strings.Contains(doc, `"AKP"`) != want {
					return fmt.Errorf("%s: want an ML-DSA key: %t, got %.200s", name, want, doc)
				}
			}
			said := w.Countersign([]string{"COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket}, "check").Out
			if strings.Contains(said, "--publish-ml-dsa") == want {
				return fmt.Errorf("want a finding about held-back keys: %t, got %s", !want, said)
			}
			return nil
		}
	}

	w.Eventually("the keys are held back", published(false))
	w.MustAdmin("federation", "update", them.TrustDomain, "--publish-ml-dsa")
	w.MustAdmin("federation", "update", them.TrustDomain, "--profile", "https_spiffe") // keeps the opt-in
	w.Eventually("the keys are published", published(true))
	w.MustAdmin("federation", "update", them.TrustDomain, "--publish-ml-dsa=false")
	w.Eventually("the keys are held back again", published(false))
}

// TestAlgorithmsTable compares the verifiers with their rows in docs/reference/algorithms.md. The results depend on
// the versions that the page names.
func TestAlgorithmsTable(t *testing.T) {
	harness.Slow(t, "openssl")
	mint := func(w *harness.World, name, keyType string) try {
		dir := t.TempDir()
		w.MustAdmin("x509", "mint", "--id", harness.ClientID, "--dns", "localhost",
			"--key-type", keyType, "--write", dir)
		return try{name: name, folder: dir, bundle: dir + "/bundle.pem"}
	}
	w := harness.NewWorld(t, 1, postQuantumCA)
	tries := []try{
		mint(harness.NewWorld(t, 1, "ca: {algorithm: ec-p384}\n"), "P-384", "ec-p384"),
		mint(harness.NewWorld(t, 1, ""), "an ML-DSA root in the bundle", "ec-p256"),
		mint(w, "an ML-DSA authority", "ec-p256"),
		mint(w, "an ML-DSA key too", "ml-dsa-65"),
	}
	both := harness.TextOf(t, tries[2].bundle) + "\n" + harness.TextOf(t, tries[1].bundle) + "\n"
	harness.WriteFile(t, tries[1].bundle, []byte(both))

	page := strings.Split(harness.ManualPage(t, "reference/algorithms.md"), "\n")
	for _, v := range append(verifiers(t), newOpenSSL(t)) {
		results := "|"
		for i, err := range v.verify(w, tries) {
			if err != nil {
				t.Logf("%s rejects %s: %.200v", v.name, tries[i].name, err)
				results += " no |"
			} else {
				results += " yes |"
			}
		}
		isRow := func(l string) bool { return strings.HasPrefix(l, "| "+v.name+" |") && strings.HasSuffix(l, results) }
		if !slices.ContainsFunc(page, isRow) {
			t.Errorf("the page has no row for %s that ends with %s", v.name, results)
		}
	}
}

// TestVaultRejectsMixedKeySets shows why other trust domains' ML-DSA keys are held back.
func TestVaultRejectsMixedKeySets(t *testing.T) {
	harness.Slow(t)
	v := startVault(t)
	w := newConsumerWorld(t, func(c *cluster.Cluster) { c.ServerYAML += "ca: {jwt_algorithm: ES384}\n" })
	vault := func(args ...string) error {
		env := []string{
			"VAULT_ADDR=https://" + v.address, "VAULT_CACERT=" + v.caFile, "VAULT_TOKEN=" + harness.TextOf(t, v.token),
		}
		return refusal(runTool(w.World, "", env, append([]string{cluster.Tool("vault/bin/vault")}, args...)...))
	}
	w.peer("web")
	token, err := w.workloadClient().FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: "vault"})
	w.Must(err)
	w.Must(vault("auth", "enable", "jwt"))
	login := func(jwks string) error {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		w.Must(err)
		url := "http://" + w.serveHTTP(l, func(*http.Request) string { return jwks })
		return errors.Join(
			vault("write", "auth/jwt/config", "jwks_url="+url, "jwt_supported_algs=ES384"),
			vault("write", "auth/jwt/role/web", "role_type=jwt", "user_claim=sub", "bound_audiences=vault"),
			vault("write", "auth/jwt/login", "role=web", "jwt="+token.Marshal()))
	}

	classical := w.MustAdmin("bundle", "show", "--format", "jwks")
	w.Must(login(classical))
	key := `{"kty":"AKP","use":"sig","kid":"next","alg":"ML-DSA-65","pub":"` + strings.Repeat("A", 2603) + `"},`
	w.refuses("an ES384 token beside an ML-DSA key",
		func() error { return login(strings.Replace(classical, "[", "["+key, 1)) }, "error checking jwks URL")
}
