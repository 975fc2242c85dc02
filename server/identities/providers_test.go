package identities_test

import (
	"encoding/base64"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func deleteProvider(w *world.ProviderWorld) {
	w.State.Must(servertest.ErrOf(w.Providers.DeleteProvider(w.T.Context(), &adminv1.ProviderRequest{Name: "ci"})))
}

func TestProviderTokens(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.RegisterCluster(t)
	revision, token := w.State.Revision(), w.CI.Token(nil)
	w.MustSVID(token, "/ci/shop")
	w.MustSVID(w.PodToken(t, world.Pod{}), "/ns/prod/sa/web")
	if got := w.Audit.Find(audit.IssueX509, audit.OK)[0].Workload; !slices.Equal(got,
		[]string{"idp:claim:run_id:9", "idp:claim:sub:repo:acme/shop:ref:refs/heads/main", "idp:name:ci"}) {
		t.Errorf("the record names %v", got)
	}
	if w.State.Revision() != revision {
		t.Error("a token caused a write")
	}

	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/teams"},
		SpiffeId:  world.SecretsTD + "/team/{idp:claim:team}",
	})
	team := func(v any) string { return w.CI.Token(world.Claims{"repository": "acme/teams", "team": v}) }
	w.MustSVID(team("red"), "/team/red")
	none := base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + strings.Split(token, ".")[1] + "."
	const refused, owner = codes.Unauthenticated, "repository_owner_id"
	for name, c := range map[string]struct {
		token          string
		code           codes.Code
		says, recorded string
	}{
		"another tenant": {w.CI.Token(world.Claims{owner: "1"}), refused,
			`is "1", which is not an allowed value`, "acme/shop"},
		"no tenant": {w.CI.Token(world.Claims{owner: nil}), refused, "lacks the required claim " + owner, "lacks"},
		"nested tenant": {w.CI.Token(world.Claims{owner: world.Claims{"id": "4711"}}), refused,
			"lacks the required claim", "lacks"},
		"audience":    {w.CI.Token(world.Claims{"aud": "other"}), refused, "wrong audience", `needs "countersign"`},
		"audiences":   {w.CI.Token(world.Claims{"aud": []string{"a", "b"}}), refused, "wrong audience", `"a b"`},
		"no audience": {w.CI.Token(world.Claims{"aud": nil}), refused, "wrong audience", `needs "countersign"`},
		"expired":     {w.CI.Token(world.Claims{"exp": 1}), refused, "has expired", "1970"},
		"early":       {w.CI.Token(world.Claims{"nbf": 1 << 35}), refused, "not valid yet", "clocks"},
		"no expiry":   {w.CI.Token(world.Claims{"exp": nil}), refused, "no expiry", "no expiry"},
		"no subject":  {w.CI.Token(world.Claims{"sub": nil}), refused, "no subject", "no subject"},
		"alg none":    {none, refused, `algorithm "none"`, `algorithm "none"`},
		"issuer":      {idptest.New(t).Token(nil), refused, "issuer is unknown", "idp list"},
		"key":         {idptest.New(t).Token(world.Claims{"iss": w.CI.URL}), refused, "known key", "not among"},
		"control":     {team("red\nteam"), refused, "control characters", `"team"`},
		"no default":  {w.CI.Token(world.Claims{"repository": "a/bank"}), codes.PermissionDenied, "no entry", "a/bank"},
		"slash":       {team("red/admin"), codes.InvalidArgument, "not valid in a SPIFFE ID", "red/admin"},
		"list":        {team([]string{"red", "blue"}), codes.InvalidArgument, "2 values", "2 values"},
		"missing":     {team(nil), codes.InvalidArgument, "0 values", "0 values"},
		"nested":      {team(world.Claims{"name": "red"}), codes.InvalidArgument, "0 values", "0 values"},
	} {
		t.Run(name, func(t *testing.T) {
			before := len(w.Audit.Find(audit.IssueX509, audit.Refused))
			_, err := w.SVID(c.token)
			servertest.WantCode(t, err, c.code, c.says)
			if got := w.Audit.Find(audit.IssueX509, audit.Refused)[before:]; len(got) != 1 ||
				!strings.Contains(got[0].Reason, c.recorded) {
				t.Errorf("records %+v: want one with %q", got, c.recorded)
			}
			w.WantNoSecrets(t, err, c.token)
		})
	}

	// An agent's selectors must not join a provider's, and no agent can assert those.
	_, cert := w.Agent(t, "a1", "node-1")
	world.WantError(t, w.IssueOne(t, w.Dial(t, cert), &workloadv1.Evidence{Token: token}), codes.Unauthenticated)
	world.WantError(t, w.IssueOne(t, w.Dial(t, cert), &workloadv1.Evidence{Selectors: w.Shop.Selectors}),
		codes.PermissionDenied)
}

func TestProviderBoundsLifetimes(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/long"}, SpiffeId: world.SecretsTD + "/long",
		X509Ttl: durationpb.New(20 * time.Hour), JwtTtl: durationpb.New(20 * time.Hour),
	})
	for _, outlive := range []*durationpb.Duration{nil, durationpb.New(0), durationpb.New(2 * time.Hour)} {
		p, err := w.Add(func(p *adminv1.Provider) { p.Outlive = outlive })
		w.State.Must(err)
		exp := time.Now().Add(time.Hour).Truncate(time.Second)
		token := w.CI.Token(world.Claims{"repository": "acme/long", "exp": exp.Unix()})
		jwt, err := workloadv1.NewWorkloadClient(w.Guest).IssueJWT(t.Context(),
			&workloadv1.IssueJWTRequest{Evidence: &workloadv1.Evidence{Token: token}, Audience: []string{"a"}})
		w.State.Must(err)
		for _, end := range []time.Time{w.MustSVID(token, "/long").Leaf.NotAfter, jwt.Svids[0].ExpiresAt.AsTime()} {
			if off := end.Sub(exp.Add(p.Outlive.AsDuration())); off.Abs() > 10*time.Second {
				t.Errorf("outlive %v: an SVID ends %v after the bound", p.Outlive.AsDuration(), off)
			}
		}
	}
}

func TestProviderEnds(t *testing.T) {
	for name, end := range map[string]func(*world.ProviderWorld){
		"deleted": deleteProvider,
		"another tenant": func(w *world.ProviderWorld) {
			w.State.Must(servertest.ErrOf(w.Add(func(p *adminv1.Provider) { p.Require[0] += "0" })))
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := world.NewProviderWorld(t)
			w.Policy("shop/a /ci/* read guarded")
			w.CreateEntry(t, &adminv1.Entry{
				Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/infra"},
				SpiffeId:  world.SecretsTD + "/infra",
				AdminRole: string(identity.AdminReader),
			})
			token := w.CI.Token(nil)
			basis := identity.BasisOfSerial(w.MustSVID(token, "/ci/shop").Leaf.SerialNumber)
			admin := adminv1.NewProvidersClient(
				w.DialAdmin(t, w.MustSVID(w.CI.Token(world.Claims{"repository": "acme/infra"}), "/infra")))
			list := func() error {
				return servertest.ErrOf(admin.ListProviders(t.Context(), &adminv1.ListProvidersRequest{}))
			}
			stream, _, err := w.Follow(t, token)
			w.State.Must(err)
			w.State.Must(stream.Send(world.WatchOne(1, w.Shop.Id, w.Shop.Revision, "idp:name:ci")))
			servertest.Eventually(t, "it is watched", func() bool {
				return w.Services.Push.CountHolders(w.Shop.Id) == 1
			})

			// Another source of the same keys ends nothing.
			w.State.Must(servertest.ErrOf(w.Add(func(p *adminv1.Provider) { p.Jwks, p.CaPem = w.CI.JWKS(), nil })))
			holder := authn.FromLease(&secret.Lease{Identity: w.Shop.SpiffeId, Basis: basis})
			standing := func() error { return w.Server.Credentials().CheckRecords(holder, authn.Lease) }
			w.State.Must(standing())
			w.State.Must(list())
			if resp, err := w.ReadBy(token); string(resp.GetSecret().GetValue()) != world.SecretValue {
				t.Fatalf("the job gets %v, %v", resp, err)
			}
			w.Services.Push.EndRefusedSessions()
			if w.Services.Push.CountHolders(w.Shop.Id) != 1 {
				t.Fatal("its stream has ended")
			}

			end(w)
			servertest.WantCode(t, servertest.ErrOf(w.SVID(token)), codes.Unauthenticated)
			servertest.WantCode(t, servertest.ErrOf(w.ReadBy(token)), codes.Unauthenticated)
			servertest.WantCode(t, world.FollowEnd(stream), codes.PermissionDenied, "identity provider")
			// The same registration again revives no SVID.
			w.State.Must(servertest.ErrOf(w.Add(nil)))
			servertest.WantCode(t, list(), codes.PermissionDenied, "identity provider")
			if err := standing(); !strings.Contains(fmt.Sprint(err), "provider") {
				t.Errorf("the old SVID: %v", err)
			}
			w.MustSVID(token, "/ci/shop")
		})
	}
}

func TestProviderGuardedIDNeedsAClaim(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.Policy("shop/a /ci/* read guarded")
	e := &adminv1.Entry{Selectors: []string{"idp:name:ci"}, SpiffeId: world.SecretsTD + "/ci/all"}
	servertest.WantCode(t, servertest.ErrOf(w.Admin(t).CreateEntry(t.Context(), e)), codes.InvalidArgument,
		"Add the selector idp:claim:")
	e.Selectors = append(e.Selectors, "idp:claim:repository_id:74")
	servertest.WantCode(t, servertest.ErrOf(w.As(t, identity.AdminOperator).CreateEntry(t.Context(), e)),
		codes.PermissionDenied, "security")
	w.CreateEntry(t, e)
}

// TestProviderPowerForAWholeTenant: a claim that any job of the tenant can have makes no admin and gives no guarded ID.
func TestProviderPowerForAWholeTenant(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.Policy("shop/a /guarded read guarded")
	require := func(conditions ...string) string {
		p, err := w.Add(func(p *adminv1.Provider) { p.Require = conditions })
		w.State.Must(err)
		return strings.Join(p.Warnings, "")
	}
	entry := func(path string, values ...string) *adminv1.Entry {
		e := &adminv1.Entry{
			Selectors: []string{"idp:name:ci"}, SpiffeId: world.SecretsTD + path, Admin: path == "/admin",
		}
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
			servertest.WantCode(t, servertest.ErrOf(w.Admin(t).CreateEntry(t.Context(), entry(path, values...))),
				codes.InvalidArgument, "any job or machine of the tenant")
		}
	}

	// The rule also holds if the condition comes after the entry.
	for _, path := range paths {
		require("org=acme")
		w.CreateEntry(t, entry(path, "team:"+path[1:]))
		token := w.CI.Token(world.Claims{"repository": "acme/other", "org": "acme", "team": path[1:]})
		w.MustSVID(token, path)
		if got := require("team=" + path[1:]); !strings.Contains(got, "now requires the selected claims") {
			t.Errorf("the warnings are %q", got)
		}
		servertest.WantCode(t, servertest.ErrOf(w.SVID(token)), codes.PermissionDenied, "already requires")
		var x checks.Report
		w.Services.Access.ExaminePowers(t.Context(), &x)
		if !slices.ContainsFunc(x.Findings,
			func(f *adminv1.Finding) bool {
				return strings.Contains(f.What, path[1:])
			}) {
			t.Errorf("check says nothing of %s: %v", path, x.Findings)
		}
	}
}

// TestProviderKeySetGoesBad: a flood of unknown key IDs, and a key set that begins to redirect or grows huge after the
// provider was added, each give a refusal and a record.
func TestProviderKeySetGoesBad(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.MustSVID(w.CI.Token(nil), "/ci/shop")
	stranger, good := idptest.New(t), w.CI.Token(nil)
	for range 20 {
		stranger.Rotate()
		servertest.WantCode(t, servertest.ErrOf(w.SVID(stranger.Token(world.Claims{"iss": w.CI.URL}))),
			codes.Unauthenticated, "known key")
	}
	if len(w.Audit.Find(audit.IssueX509, audit.Refused)) == 0 {
		t.Error("the flood left no record")
	}
	w.MustSVID(good, "/ci/shop")

	for says, serve := range map[string]http.HandlerFunc{
		"redirects": func(rw http.ResponseWriter, r *http.Request) {
			http.Redirect(rw, r, stranger.URL+"/keys", http.StatusFound)
		},
		"larger than": func(rw http.ResponseWriter, _ *http.Request) { rw.Write(make([]byte, 2<<20)) },
	} {
		bad := idptest.New(t)
		bad.ServeKeys(serve)
		// Straight into the state, because idp add would refuse it.
		w.State.Must(servertest.ErrOf(w.State.PutProvider(t.Context(),
			identity.Provider{Name: "ci", Issuer: bad.URL, Audience: "countersign", CAPEM: bad.CA}, true)))
		servertest.Eventually(t, "a record says "+says, func() bool {
			servertest.WantCode(t, servertest.ErrOf(w.SVID(bad.Token(nil))), codes.Unavailable)
			return slices.ContainsFunc(append(w.Audit.Find(audit.IssueX509, audit.Refused),
				w.Audit.Find(audit.IssueX509, audit.Failed)...),
				func(e audit.Event) bool { return strings.Contains(e.Reason, says) })
		})
	}
	if stranger.Fetches.Load() > 0 {
		t.Error("a redirect was followed")
	}
}

func TestAddProvider(t *testing.T) {
	w := world.NewProviderWorld(t)
	w.RegisterCluster(t)
	other := idptest.New(t)
	type provider = adminv1.Provider
	refuses := func(p *provider, code codes.Code, says string) {
		t.Helper()
		revision, before := w.State.Revision(), len(w.Audit.Find("admin.add_provider", audit.Refused))
		_, err := w.Providers.AddProvider(t.Context(), &adminv1.AddProviderRequest{Provider: p})
		servertest.WantCode(t, err, code, says)
		if (w.State.Revision() != revision && code != codes.AlreadyExists) || len(w.State.Providers()) != 1 ||
			len(w.Audit.Find("admin.add_provider", audit.Refused)) != before+1 {
			t.Errorf("%s: want a record and no change", says)
		}
	}
	// Every issuer beyond loopback has its keys held, so that nothing is fetched even if a refusal fails.
	held := func(preset, issuer string, require ...string) *provider {
		return &provider{Name: "b", Preset: preset, Issuer: issuer, Require: require, Jwks: other.JWKS()}
	}
	const invalid = codes.InvalidArgument
	refuses(nil, invalid, "no provider")
	refuses(held("", w.CI.URL), codes.AlreadyExists, "provider ci has the same issuer")
	refuses(held("", world.Issuer), codes.AlreadyExists, "Kubernetes cluster c1")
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
	fetches := w.CI.Fetches.Load()
	other.ServeKeys(func(rw http.ResponseWriter, r *http.Request) {
		http.Redirect(rw, r, w.CI.URL+"/keys", http.StatusFound)
	})
	refuses(discovered, invalid, "redirects")
	other.ServeKeys(func(rw http.ResponseWriter, _ *http.Request) {
		rw.Write(append(other.JWKS(), strings.Repeat(" ", 2<<20)...))
	})
	refuses(discovered, invalid, "larger than")
	if w.CI.Fetches.Load() > fetches+1 { // the member's own first fetch may come late
		t.Error("a redirect was followed")
	}

	// A provider that cannot be reached is registered, and says so.
	p, err := w.Add(func(p *provider) { p.CaPem = nil })
	if err != nil || !strings.Contains(strings.Join(p.Warnings, ""), "certificate") {
		t.Fatalf("with an unknown CA: %v, %v", p, err)
	}
	servertest.WantCode(t, servertest.ErrOf(w.SVID(w.CI.Token(nil))), codes.Unavailable, "Try again")
	p, err = w.Providers.GetProvider(t.Context(), &adminv1.ProviderRequest{Name: "ci"})
	if err != nil || p.Keys != 0 || !strings.Contains(p.Problem, "certificate") {
		t.Errorf("its status: %v, %v", p, err)
	}
}

// TestProviderPresets shows each preset a token with the claims that its platform documents.
func TestProviderPresets(t *testing.T) {
	w := world.NewProviderWorld(t)
	for _, c := range []struct {
		preset, given, iss, require string
		token                       world.Claims
		claim, want                 string
	}{
		{"github", "", "https://token.actions.githubusercontent.com", "repository_owner_id=4711", nil,
			"repository_id", "74"},
		{"gitlab", "", "https://gitlab.com", "namespace_id=72", world.Claims{"namespace_id": "72", "project_id": "20"},
			"project_id", "20"},
		{"nomad", w.CI.URL, w.CI.URL, "", world.Claims{"nomad_job_id": "web"}, "nomad_job_id", "web"},
		{
			"aws", w.CI.URL, w.CI.URL, "", world.Claims{"https://sts.amazonaws.com/": world.Claims{
				"aws_account": "123456789012",
			}},
			"https%3A//sts%2Eamazonaws%2Ecom/.aws_account", "123456789012",
		},
		{"gcp", "", "https://accounts.google.com", "google.compute_engine.project_number=739419398126",
			world.Claims{"google": world.Claims{"compute_engine": world.Claims{
				"project_number": 739419398126, "project_id": "shop",
			}}},
			"google.compute_engine.project_id", "shop"},
		{"azure", "", "https://sts.windows.net/t-1/", "tid=t-1", world.Claims{
			"tid": "t-1", "oid": "o-1",
		}, "oid", "o-1"},
	} {
		w.State.Must(servertest.ErrOf(w.Add(func(p *adminv1.Provider) {
			p.Preset, p.Issuer, p.Require, p.Audience = c.preset, c.given, strings.Fields(c.require), "countersign"
			p.Jwks, p.CaPem = w.CI.JWKS(), nil // nothing is fetched
		})))
		chosen := w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"idp:name:ci", "idp:claim:head_ref:main"},
			SpiffeId:  world.SecretsTD + "/chosen/" + c.preset,
		})
		e := w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"idp:name:ci"}, SpiffeId: world.SecretsTD + "/{idp:claim:" + c.claim + "}",
		})
		if len(e.Warnings) > 0 || !strings.Contains(strings.Join(chosen.Warnings, ""), "claim head_ref") {
			t.Errorf("%s: warnings %q and %q", c.preset, e.Warnings, chosen.Warnings)
		}
		token := world.Claims{"iss": c.iss, "repository": "acme/bank", "head_ref": "main"}
		maps.Copy(token, c.token)
		w.MustSVID(w.CI.Token(token), "/"+c.want)
		w.State.Must(w.State.DeleteEntry(t.Context(), e.Id))
	}
}
