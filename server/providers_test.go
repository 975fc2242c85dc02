package server

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/authn"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

type claims = map[string]any

// providerWorld has the provider ci, and an entry that gives /ci/shop to the jobs of acme/shop.
type providerWorld struct {
	*secretsWorld
	ci        *idptest.Issuer
	providers adminv1.ProvidersClient
	guest     *grpc.ClientConn
	shop      *adminv1.Entry
}

func newProviderWorld(t *testing.T, edits ...func(*Config)) *providerWorld {
	w := worldWithoutProviders(t, edits...)
	w.state.Must(servertest.ErrOf(w.add(nil)))
	w.shop = w.createEntry(t, shopJobs())
	return w
}

func worldWithoutProviders(t *testing.T, edits ...func(*Config)) *providerWorld {
	w := &providerWorld{ci: idptest.New(t), secretsWorld: newSecretsWorld(t, edits...)}
	w.providers, w.guest = adminv1.NewProvidersClient(dialWith(t, w.socket, insecure.NewCredentials())), w.dial(t, nil)
	return w
}

func shopJobs() *adminv1.Entry {
	return &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/shop"}, SpiffeId: secretsTD + "/ci/shop",
	}
}

// add registers or replaces ci.
func (w *providerWorld) add(edit func(*adminv1.Provider)) (*adminv1.Provider, error) {
	p := &adminv1.Provider{Name: "ci", Issuer: w.ci.URL, CaPem: w.ci.CA, Require: []string{"repository_owner_id=4711"}}
	if edit != nil {
		edit(p)
	}
	ctx := accepting(w.t.Context(), "any-tenant", "name-in-use") // tests drop conditions, and add a provider again
	return w.providers.AddProvider(ctx, &adminv1.AddProviderRequest{Provider: p, Replace: true})
}

func (w *providerWorld) delete() {
	w.state.Must(servertest.ErrOf(w.providers.DeleteProvider(w.t.Context(), &adminv1.ProviderRequest{Name: "ci"})))
}

// svid returns the first SVID for the token, with its Leaf.
func (w *providerWorld) svid(token string) (*tls.Certificate, error) {
	key, public := servertest.NewKey(w.t)
	resp, err := workloadv1.NewWorkloadClient(w.guest).IssueX509(w.t.Context(), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: &workloadv1.Evidence{Token: token}, PublicKey: public}},
	})
	if err != nil {
		return nil, err
	}
	der := resp.Results[0].Svids[0].Leaf
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Certificate: append([][]byte{der}, resp.IssuerChain...), PrivateKey: key, Leaf: leaf}, err
}

func (w *providerWorld) mustSVID(token, path string) *tls.Certificate {
	w.t.Helper()
	c, err := w.svid(token)
	if err != nil || c.Leaf.URIs[0].Path != path {
		w.t.Fatalf("want %s: got %v, %v", path, c, err)
	}
	return c
}

func (w *providerWorld) readBy(token string) (*secretv1.ReadSecretResponse, error) {
	return secretv1.NewBrokerClient(w.guest).ReadSecret(w.t.Context(), &secretv1.ReadSecretRequest{
		Evidence: &workloadv1.Evidence{Token: token}, Get: &secretv1.GetRequest{Name: "shop/a"},
	})
}

func TestProviderTokens(t *testing.T) {
	w := newProviderWorld(t)
	w.registerCluster(t)
	revision, token := w.state.Revision(), w.ci.Token(nil)
	w.mustSVID(token, "/ci/shop")
	w.mustSVID(w.podToken(t, pod{}), "/ns/prod/sa/web")
	if got := w.audit.Find(audit.IssueX509, audit.OK)[0].Workload; !slices.Equal(got,
		[]string{"idp:claim:run_id:9", "idp:claim:sub:repo:acme/shop:ref:refs/heads/main", "idp:name:ci"}) {
		t.Errorf("the record names %v", got)
	}
	if w.state.Revision() != revision {
		t.Error("a token caused a write")
	}

	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/teams"},
		SpiffeId:  secretsTD + "/team/{idp:claim:team}",
	})
	team := func(v any) string { return w.ci.Token(claims{"repository": "acme/teams", "team": v}) }
	w.mustSVID(team("red"), "/team/red")
	none := base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + strings.Split(token, ".")[1] + "."
	const refused, owner = codes.Unauthenticated, "repository_owner_id"
	for name, c := range map[string]struct {
		token          string
		code           codes.Code
		says, recorded string
	}{
		"another tenant": {w.ci.Token(claims{owner: "1"}), refused,
			`is "1", which is not an allowed value`, "acme/shop"},
		"no tenant": {w.ci.Token(claims{owner: nil}), refused, "lacks the required claim " + owner, "lacks"},
		"nested tenant": {w.ci.Token(claims{owner: claims{"id": "4711"}}), refused,
			"lacks the required claim", "lacks"},
		"audience":    {w.ci.Token(claims{"aud": "other"}), refused, "wrong audience", `needs "countersign"`},
		"audiences":   {w.ci.Token(claims{"aud": []string{"a", "b"}}), refused, "wrong audience", `"a b"`},
		"no audience": {w.ci.Token(claims{"aud": nil}), refused, "wrong audience", `needs "countersign"`},
		"expired":     {w.ci.Token(claims{"exp": 1}), refused, "has expired", "1970"},
		"early":       {w.ci.Token(claims{"nbf": 1 << 35}), refused, "not valid yet", "clocks"},
		"no expiry":   {w.ci.Token(claims{"exp": nil}), refused, "no expiry", "no expiry"},
		"no subject":  {w.ci.Token(claims{"sub": nil}), refused, "no subject", "no subject"},
		"alg none":    {none, refused, `algorithm "none"`, `algorithm "none"`},
		"issuer":      {idptest.New(t).Token(nil), refused, "issuer is unknown", "idp list"},
		"key":         {idptest.New(t).Token(claims{"iss": w.ci.URL}), refused, "known key", "not among"},
		"control":     {team("red\nteam"), refused, "control characters", `"team"`},
		"no default":  {w.ci.Token(claims{"repository": "a/bank"}), codes.PermissionDenied, "no entry", "a/bank"},
		"slash":       {team("red/admin"), codes.InvalidArgument, "not valid in a SPIFFE ID", "red/admin"},
		"list":        {team([]string{"red", "blue"}), codes.InvalidArgument, "2 values", "2 values"},
		"missing":     {team(nil), codes.InvalidArgument, "0 values", "0 values"},
		"nested":      {team(claims{"name": "red"}), codes.InvalidArgument, "0 values", "0 values"},
	} {
		t.Run(name, func(t *testing.T) {
			before := len(w.audit.Find(audit.IssueX509, audit.Refused))
			_, err := w.svid(c.token)
			servertest.WantCode(t, err, c.code, c.says)
			if got := w.audit.Find(audit.IssueX509, audit.Refused)[before:]; len(got) != 1 ||
				!strings.Contains(got[0].Reason, c.recorded) {
				t.Errorf("records %+v: want one with %q", got, c.recorded)
			}
			w.wantNoSecrets(t, err, c.token)
		})
	}

	// An agent's selectors must not join a provider's, and no agent can assert those.
	_, cert := w.agent(t, "a1", "node-1")
	wantError(t, w.issueOne(t, w.dial(t, cert), &workloadv1.Evidence{Token: token}), codes.Unauthenticated)
	wantError(t, w.issueOne(t, w.dial(t, cert), &workloadv1.Evidence{Selectors: w.shop.Selectors}),
		codes.PermissionDenied)
}

func TestProviderBoundsLifetimes(t *testing.T) {
	w := newProviderWorld(t)
	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/long"}, SpiffeId: secretsTD + "/long",
		X509Ttl: durationpb.New(20 * time.Hour), JwtTtl: durationpb.New(20 * time.Hour),
	})
	for _, outlive := range []*durationpb.Duration{nil, durationpb.New(0), durationpb.New(2 * time.Hour)} {
		p, err := w.add(func(p *adminv1.Provider) { p.Outlive = outlive })
		w.state.Must(err)
		exp := time.Now().Add(time.Hour).Truncate(time.Second)
		token := w.ci.Token(claims{"repository": "acme/long", "exp": exp.Unix()})
		jwt, err := workloadv1.NewWorkloadClient(w.guest).IssueJWT(t.Context(),
			&workloadv1.IssueJWTRequest{Evidence: &workloadv1.Evidence{Token: token}, Audience: []string{"a"}})
		w.state.Must(err)
		for _, end := range []time.Time{w.mustSVID(token, "/long").Leaf.NotAfter, jwt.Svids[0].ExpiresAt.AsTime()} {
			if off := end.Sub(exp.Add(p.Outlive.AsDuration())); off.Abs() > 10*time.Second {
				t.Errorf("outlive %v: an SVID ends %v after the bound", p.Outlive.AsDuration(), off)
			}
		}
	}
}

// followEnd reads a stream until it ends.
func followEnd(stream followClient) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
	}
}

func TestProviderEnds(t *testing.T) {
	for name, end := range map[string]func(*providerWorld){
		"deleted": (*providerWorld).delete,
		"another tenant": func(w *providerWorld) {
			w.state.Must(servertest.ErrOf(w.add(func(p *adminv1.Provider) { p.Require[0] += "0" })))
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newProviderWorld(t)
			w.policy("shop/a /ci/* read guarded")
			w.createEntry(t, &adminv1.Entry{
				Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/infra"}, SpiffeId: secretsTD + "/infra",
				AdminRole: string(identity.AdminReader),
			})
			token := w.ci.Token(nil)
			basis := identity.BasisOfSerial(w.mustSVID(token, "/ci/shop").Leaf.SerialNumber)
			admin := adminv1.NewProvidersClient(
				w.dialAdmin(t, w.mustSVID(w.ci.Token(claims{"repository": "acme/infra"}), "/infra")))
			list := func() error {
				return servertest.ErrOf(admin.ListProviders(t.Context(), &adminv1.ListProvidersRequest{}))
			}
			stream, _, err := w.follow(t, token)
			w.state.Must(err)
			w.state.Must(stream.Send(watchOne(1, w.shop.Id, w.shop.Revision, "idp:name:ci")))
			servertest.Eventually(t, "it is watched", func() bool { return w.srv.push.CountHolders(w.shop.Id) == 1 })

			// Another source of the same keys ends nothing.
			w.state.Must(servertest.ErrOf(w.add(func(p *adminv1.Provider) { p.Jwks, p.CaPem = w.ci.JWKS(), nil })))
			holder := authn.FromLease(&secret.Lease{Identity: w.shop.SpiffeId, Basis: basis})
			standing := func() error { return w.srv.Credentials().CheckRecords(holder, authn.Lease) }
			w.state.Must(standing())
			w.state.Must(list())
			if resp, err := w.readBy(token); string(resp.GetSecret().GetValue()) != secretValue {
				t.Fatalf("the job gets %v, %v", resp, err)
			}
			w.srv.push.EndRefusedSessions()
			if w.srv.push.CountHolders(w.shop.Id) != 1 {
				t.Fatal("its stream has ended")
			}

			end(w)
			servertest.WantCode(t, servertest.ErrOf(w.svid(token)), codes.Unauthenticated)
			servertest.WantCode(t, servertest.ErrOf(w.readBy(token)), codes.Unauthenticated)
			servertest.WantCode(t, followEnd(stream), codes.PermissionDenied, "identity provider")
			// The same registration again revives no SVID.
			w.state.Must(servertest.ErrOf(w.add(nil)))
			servertest.WantCode(t, list(), codes.PermissionDenied, "identity provider")
			if err := standing(); !strings.Contains(fmt.Sprint(err), "provider") {
				t.Errorf("the old SVID: %v", err)
			}
			w.mustSVID(token, "/ci/shop")
		})
	}
}

func TestProviderGuardedIDNeedsAClaim(t *testing.T) {
	w := newProviderWorld(t)
	w.policy("shop/a /ci/* read guarded")
	e := &adminv1.Entry{Selectors: []string{"idp:name:ci"}, SpiffeId: secretsTD + "/ci/all"}
	servertest.WantCode(t, servertest.ErrOf(w.admin(t).CreateEntry(t.Context(), e)), codes.InvalidArgument,
		"Add the selector idp:claim:")
	e.Selectors = append(e.Selectors, "idp:claim:repository_id:74")
	servertest.WantCode(t, servertest.ErrOf(w.as(t, identity.AdminOperator).CreateEntry(t.Context(), e)),
		codes.PermissionDenied, "security")
	w.createEntry(t, e)
}

// TestProviderPowerForAWholeTenant: a claim that any job of the tenant can have makes no admin and gives no guarded ID.
func TestProviderPowerForAWholeTenant(t *testing.T) {
	w := newProviderWorld(t)
	w.policy("shop/a /guarded read guarded")
	require := func(conditions ...string) string {
		p, err := w.add(func(p *adminv1.Provider) { p.Require = conditions })
		w.state.Must(err)
		return strings.Join(p.Warnings, "")
	}
	entry := func(path string, values ...string) *adminv1.Entry {
		e := &adminv1.Entry{Selectors: []string{"idp:name:ci"}, SpiffeId: secretsTD + path, Admin: path == "/admin"}
		for _, v := range values {
			e.Selectors = append(e.Selectors, "idp:claim:"+v)
		}
		return e
	}
	paths := []string{"/admin", "/guarded"}
	require("repository_owner_id=4711", "repository_owner_id=4712", "org=acme", "org=other")
	for _, values := range [][]string{
		{"repository_owner_id:4711"}, {"repository_owner:acme"}, {"org:acme"}, {"org:acme", "ref:refs/heads/main"},
		{"nomad_task:deploy"}, {"google.compute_engine.instance_name:ops"},
		{"https%3A//sts%2Eamazonaws%2Ecom/.request_tags.team:ops"},
	} {
		for _, path := range paths {
			servertest.WantCode(t, servertest.ErrOf(w.admin(t).CreateEntry(t.Context(), entry(path, values...))),
				codes.InvalidArgument, "any job or machine of the tenant")
		}
	}

	// The rule also holds if the condition comes after the entry.
	for _, path := range paths {
		require("org=acme")
		w.createEntry(t, entry(path, "team:"+path[1:]))
		token := w.ci.Token(claims{"repository": "acme/other", "org": "acme", "team": path[1:]})
		w.mustSVID(token, path)
		if got := require("team=" + path[1:]); !strings.Contains(got, "now requires the selected claims") {
			t.Errorf("the warnings are %q", got)
		}
		servertest.WantCode(t, servertest.ErrOf(w.svid(token)), codes.PermissionDenied, "already requires")
		var x checks.Report
		if w.srv.access.ExaminePowers(t.Context(), &x); !slices.ContainsFunc(x.Findings, func(f *adminv1.Finding) bool {
			return strings.Contains(f.What, path[1:])
		}) {
			t.Errorf("check says nothing of %s: %v", path, x.Findings)
		}
	}
}

// TestProviderKeySetGoesBad: a flood of unknown key IDs, and a key set that begins to redirect or grows huge after the
// provider was added, each give a refusal and a record.
func TestProviderKeySetGoesBad(t *testing.T) {
	w := newProviderWorld(t)
	w.mustSVID(w.ci.Token(nil), "/ci/shop")
	stranger, good := idptest.New(t), w.ci.Token(nil)
	for range 20 {
		stranger.Rotate()
		servertest.WantCode(t, servertest.ErrOf(w.svid(stranger.Token(claims{"iss": w.ci.URL}))),
			codes.Unauthenticated, "known key")
	}
	if len(w.audit.Find(audit.IssueX509, audit.Refused)) == 0 {
		t.Error("the flood left no record")
	}
	w.mustSVID(good, "/ci/shop")

	for says, serve := range map[string]http.HandlerFunc{
		"redirects": func(rw http.ResponseWriter, r *http.Request) {
			http.Redirect(rw, r, stranger.URL+"/keys", http.StatusFound)
		},
		"larger than": func(rw http.ResponseWriter, _ *http.Request) { rw.Write(make([]byte, 2<<20)) },
	} {
		bad := idptest.New(t)
		bad.ServeKeys(serve)
		// Straight into the state, because idp add would refuse it.
		w.state.Must(servertest.ErrOf(w.state.PutProvider(t.Context(),
			identity.Provider{Name: "ci", Issuer: bad.URL, Audience: "countersign", CAPEM: bad.CA}, true)))
		servertest.Eventually(t, "a record says "+says, func() bool {
			servertest.WantCode(t, servertest.ErrOf(w.svid(bad.Token(nil))), codes.Unavailable)
			return slices.ContainsFunc(append(w.audit.Find(audit.IssueX509, audit.Refused),
				w.audit.Find(audit.IssueX509, audit.Failed)...),
				func(e audit.Event) bool { return strings.Contains(e.Reason, says) })
		})
	}
	if stranger.Fetches.Load() > 0 {
		t.Error("a redirect was followed")
	}
}

func TestAddProvider(t *testing.T) {
	w := newProviderWorld(t)
	w.registerCluster(t)
	other := idptest.New(t)
	type provider = adminv1.Provider
	refuses := func(p *provider, code codes.Code, says string) {
		t.Helper()
		revision, before := w.state.Revision(), len(w.audit.Find("admin.add_provider", audit.Refused))
		_, err := w.providers.AddProvider(t.Context(), &adminv1.AddProviderRequest{Provider: p})
		servertest.WantCode(t, err, code, says)
		if w.state.Revision() != revision && code != codes.AlreadyExists || len(w.state.Providers()) != 1 ||
			len(w.audit.Find("admin.add_provider", audit.Refused)) != before+1 {
			t.Errorf("%s: want a record and no change", says)
		}
	}
	// Every issuer beyond loopback has its keys held, so that nothing is fetched even if a refusal fails.
	held := func(preset, issuer string, require ...string) *provider {
		return &provider{Name: "b", Preset: preset, Issuer: issuer, Require: require, Jwks: other.JWKS()}
	}
	const invalid = codes.InvalidArgument
	refuses(nil, invalid, "no provider")
	refuses(held("", w.ci.URL), codes.AlreadyExists, "provider ci has the same issuer")
	refuses(held("", issuer), codes.AlreadyExists, "Kubernetes cluster c1")
	refuses(held("github", ""), invalid, "--require repository_owner_id=")
	refuses(held("github", "", "repository_owner=acme"), invalid, "names can change owners")
	refuses(held("", "https://token.actions.githubusercontent.com"), invalid, "to anyone")
	refuses(held("gitlab", "", "namespace_path=acme"), invalid, "--require namespace_id=")
	refuses(held("gcp", ""), invalid, "project_number")
	refuses(held("", "accounts.google.com"), invalid, "to anyone")
	refuses(held("azure", ""), invalid, "tid=")
	refuses(held("", other.URL, "tid=9188040d-6c67-4c5b-b112-36a304b66dad"), invalid, "personal Microsoft accounts")
	refuses(held("aws", ""), invalid, "--issuer")
	refuses(held("jenkins", other.URL), invalid, "expected one of aws, azure")
	refuses(held("", other.URL, "owner="), invalid, "CLAIM=VALUE")
	refuses(&provider{Name: "b", Issuer: other.URL, Jwks: []byte("{}")}, invalid, "usable")
	refuses(&provider{Name: "b", Issuer: strings.Replace(other.URL, "https", "http", 1)}, invalid,
		"must have the form https://")
	refuses(&provider{Name: "b", Issuer: other.URL + "/", CaPem: other.CA}, invalid, "must be equal")
	discovered := &provider{Name: "b", Issuer: other.URL, CaPem: other.CA}
	fetches := w.ci.Fetches.Load()
	other.ServeKeys(func(rw http.ResponseWriter, r *http.Request) {
		http.Redirect(rw, r, w.ci.URL+"/keys", http.StatusFound)
	})
	refuses(discovered, invalid, "redirects")
	other.ServeKeys(func(rw http.ResponseWriter, _ *http.Request) {
		rw.Write(append(other.JWKS(), strings.Repeat(" ", 2<<20)...))
	})
	refuses(discovered, invalid, "larger than")
	if w.ci.Fetches.Load() > fetches+1 { // the member's own first fetch may come late
		t.Error("a redirect was followed")
	}

	// A provider that cannot be reached is registered, and says so.
	p, err := w.add(func(p *provider) { p.CaPem = nil })
	if err != nil || !strings.Contains(strings.Join(p.Warnings, ""), "certificate") {
		t.Fatalf("with an unknown CA: %v, %v", p, err)
	}
	servertest.WantCode(t, servertest.ErrOf(w.svid(w.ci.Token(nil))), codes.Unavailable, "Try again")
	p, err = w.providers.GetProvider(t.Context(), &adminv1.ProviderRequest{Name: "ci"})
	if err != nil || p.Keys != 0 || !strings.Contains(p.Problem, "certificate") {
		t.Errorf("its status: %v, %v", p, err)
	}
}

// TestProviderPresets shows each preset a token with the claims that its platform documents.
func TestProviderPresets(t *testing.T) {
	w := newProviderWorld(t)
	for _, c := range []struct {
		preset, given, iss, require string
		token                       claims
		claim, want                 string
	}{
		{"github", "", "https://token.actions.githubusercontent.com", "repository_owner_id=4711", nil,
			"repository_id", "74"},
		{"gitlab", "", "https://gitlab.com", "namespace_id=72", claims{"namespace_id": "72", "project_id": "20"},
			"project_id", "20"},
		{"nomad", w.ci.URL, w.ci.URL, "", claims{"nomad_job_id": "web"}, "nomad_job_id", "web"},
		{"aws", w.ci.URL, w.ci.URL, "", claims{"https://sts.amazonaws.com/": claims{"aws_account": "123456789012"}},
			"https%3A//sts%2Eamazonaws%2Ecom/.aws_account", "123456789012"},
		{"gcp", "", "https://accounts.google.com", "google.compute_engine.project_number=739419398126",
			claims{"google": claims{"compute_engine": claims{"project_number": 739419398126, "project_id": "shop"}}},
			"google.compute_engine.project_id", "shop"},
		{"azure", "", "https://sts.windows.net/t-1/", "tid=t-1", claims{"tid": "t-1", "oid": "o-1"}, "oid", "o-1"},
	} {
		w.state.Must(servertest.ErrOf(w.add(func(p *adminv1.Provider) {
			p.Preset, p.Issuer, p.Require, p.Audience = c.preset, c.given, strings.Fields(c.require), "countersign"
			p.Jwks, p.CaPem = w.ci.JWKS(), nil // nothing is fetched
		})))
		chosen := w.createEntry(t, &adminv1.Entry{
			Selectors: []string{"idp:name:ci", "idp:claim:head_ref:main"}, SpiffeId: secretsTD + "/chosen/" + c.preset,
		})
		e := w.createEntry(t, &adminv1.Entry{
			Selectors: []string{"idp:name:ci"}, SpiffeId: secretsTD + "/{idp:claim:" + c.claim + "}",
		})
		if len(e.Warnings) > 0 || !strings.Contains(strings.Join(chosen.Warnings, ""), "claim head_ref") {
			t.Errorf("%s: warnings %q and %q", c.preset, e.Warnings, chosen.Warnings)
		}
		token := claims{"iss": c.iss, "repository": "acme/bank", "head_ref": "main"}
		for k, v := range c.token {
			token[k] = v
		}
		w.mustSVID(w.ci.Token(token), "/"+c.want)
		w.state.Must(w.state.DeleteEntry(t.Context(), e.Id))
	}
}
