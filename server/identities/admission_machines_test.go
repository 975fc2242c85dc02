package identities_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"encoding/base64"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// cloudWorld has a provider for each cloud, which admits agents.
type cloudWorld struct {
	*world.ProviderWorld
	issuers map[string]*idptest.Issuer
}

func newCloudWorld(t *testing.T) *cloudWorld {
	w := &cloudWorld{ProviderWorld: world.NewProviderWorld(t), issuers: map[string]*idptest.Issuer{}}
	for _, cloud := range []string{"aws", "gcp", "azure"} {
		w.issuers[cloud] = idptest.New(t)
		w.register(cloud, nil)
	}
	return w
}

func (w *cloudWorld) register(cloud string, edit func(*adminv1.Provider)) {
	w.State.Must(servertest.ErrOf(w.Add(func(p *adminv1.Provider) {
		i := w.issuers[cloud]
		p.Name, p.Preset, p.Issuer, p.CaPem, p.Jwks, p.Audience = cloud, cloud, i.URL, nil, i.JWKS(), "countersign"
		p.Agents, p.Require = true, map[string][]string{
			"gcp": {"google.compute_engine.project_number=411143350000"}, "azure": {"tid=" + idptest.AzureTenant},
		}[cloud]
		if cloud == "azure" {
			p.Audience = idptest.AzureAudience
		}
		if edit != nil {
			edit(p)
		}
	})))
}

// process is something on an instance that has the platform's token and a key.
type process struct {
	cloud, token string
	key          *ecdsa.PrivateKey
	public       []byte
}

func (w *cloudWorld) process(cloud string, c world.Claims) process {
	key, public := lastingKey(w.T)
	return process{cloud, w.issuers[cloud].Token(c), key, public}
}

// join returns the agent's ID and SVID.
func (w *cloudWorld) join(p process) (string, *tls.Certificate, error) {
	svidKey, public := servertest.NewKey(w.T)
	begin, respond := node.ProveInstance(p.cloud, []byte(p.token), p.key, public)
	begin.PublicKey, begin.LastingKey, begin.Hostname = public, p.public, "ip-10-0-0-1"
	s, err := nodev1.NewNodeClient(w.Guest).Attest(servertest.Context(w.T))
	w.State.Must(err)
	_ = s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}}) // Recv has the error
	res, err := s.Recv()
	if err != nil {
		return "", nil, err
	}
	proof, err := respond(res.GetChallenge())
	w.State.Must(err)
	_ = s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}})
	res, err = s.Recv()
	svid := res.GetSvid()
	return svid.GetSpiffeId(), &tls.Certificate{Certificate: svid.GetChain(), PrivateKey: svidKey}, err
}

func (w *cloudWorld) refusal(p process) error {
	_, _, err := w.join(p)
	return err
}

func (w *cloudWorld) renew(cert *tls.Certificate, lasting []byte) (*nodev1.AgentSVID, error) {
	_, public := servertest.NewKey(w.T)
	return nodev1.NewNodeClient(w.Dial(w.T, cert)).Renew(servertest.Context(w.T),
		&nodev1.RenewRequest{PublicKey: public, LastingKey: lasting})
}

func changed(c, changes world.Claims) world.Claims {
	maps.Copy(c, changes)
	return c
}

const awsObject = "https://sts.amazonaws.com/"

func TestInstancesJoin(t *testing.T) {
	w := newCloudWorld(t)
	const subscription = idptest.AzureSubscription
	for _, c := range []struct {
		cloud           string
		claims          world.Claims
		id, name, wants string
	}{
		{
			"aws", idptest.AWS("i-0abc"), "aws/123456789012/eu-north-1/i-0abc", "ip-10-0-0-1",
			"account:123456789012 instance:i-0abc region:eu-north-1 role:arn:aws:iam::123456789012:role/web",
		},
		{
			"gcp", idptest.GCP("6140691338085198734"), "gcp/411143350000/europe-west10-a/6140691338085198734", "web-1",
			"instance:6140691338085198734 project:shop region:europe-west10 " +
				"service-account:web@shop.iam.gserviceaccount.com zone:europe-west10-a",
		},
		{
			"azure", idptest.Azure("Web-1"), "azure/" + subscription + "/", "web-1",
			"identity:" + idptest.AzureIdentity + " instance:" + subscription + "/shop(eu)/web-1 resource-group:" +
				subscription + "/shop(eu) subscription:" + subscription,
		},
	} {
		id, cert, err := w.join(w.process(c.cloud, c.claims))
		w.State.Must(err)
		var want []string
		for _, s := range strings.Fields(c.wants) {
			want = append(want, "agent:"+c.cloud+"-"+s)
		}
		got, err := w.Admin(t).GetAgent(t.Context(), &adminv1.NameRequest{Name: id})
		w.State.Must(err)
		if !strings.HasPrefix(id, world.SecretsTD+"/countersign/agent/"+c.id) || got.Name != c.name ||
			got.Address != "127.0.0.1" || !slices.Equal(got.Selectors,
			slices.Sorted(slices.Values(append(want, "agent:id:"+id, "agent:kind:"+c.cloud)))) {
			t.Errorf("%s: %v", c.cloud, got)
		}
		w.CreateEntry(t,
			&adminv1.Entry{Selectors: append(want, "unix:uid:7"), SpiffeId: world.SecretsTD + "/" + c.cloud})
		result := w.IssueOne(t, w.Dial(t, cert), &workloadv1.Evidence{Selectors: []string{"unix:uid:7"}})
		if len(result.Svids) != 1 || result.Svids[0].SpiffeId != world.SecretsTD+"/"+c.cloud {
			t.Errorf("%s: %v", c.cloud, result)
		}
	}
}

// Azure's token for a customer's own application names no machine, and no token names a region.
func TestWhatAzureDoesNotSign(t *testing.T) {
	w := newCloudWorld(t)
	const own = "api://countersign"
	for _, c := range []struct{ audience, warns string }{
		{idptest.AzureAudience, "no Azure role"}, {own, "agents cannot join"},
	} {
		var added *adminv1.Provider
		w.register("azure", func(p *adminv1.Provider) { p.Audience, added = c.audience, p })
		got, err := w.Providers.AddProvider(t.Context(), &adminv1.AddProviderRequest{Provider: added, Replace: true})
		if !strings.Contains(strings.Join(got.GetWarnings(), ""), c.warns) {
			t.Errorf("%s: %v, %v", c.audience, got, err)
		}
	}
	servertest.WantCode(t, w.refusal(w.process("azure", idptest.AzureFor("web-1", own))), codes.PermissionDenied,
		"the audience "+idptest.AzureAudience)
	_, err := w.Admin(t).CreateEntry(t.Context(), &adminv1.Entry{
		Selectors: []string{"agent:azure-region:eastus", "unix:uid:7"}, SpiffeId: world.SecretsTD + "/east",
	})
	servertest.WantCode(t, err, codes.InvalidArgument, "select agent:azure-resource-group:")
}

func TestInstanceTokensRefused(t *testing.T) {
	w := newCloudWorld(t)
	aws := func(changes world.Claims) process { return w.process("aws", changed(idptest.AWS("i-1"), changes)) }
	within := func(changes world.Claims) world.Claims {
		return world.Claims{awsObject: changed(idptest.AWS("i-1")[awsObject].(world.Claims), changes)}
	}
	azure := func(changes world.Claims) process { return w.process("azure", changed(idptest.Azure("a"), changes)) }
	edited := func(edit func(*process)) process { p := aws(nil); edit(&p); return p }
	agents := w.State.AgentCount()
	const token, denied, arn = codes.Unauthenticated, codes.PermissionDenied, "ec2_source_instance_arn"
	for name, c := range map[string]struct {
		process
		code codes.Code
		says string
	}{
		"another tenant": {azure(world.Claims{"tid": "other"}), token, "not an allowed value"},
		"another project": {
			w.process("gcp", world.Claims{"google": world.Claims{"compute_engine": world.Claims{"project_number": 1}}}),
			token, "not an allowed value",
		},
		"another account": {edited(func(p *process) { p.token = idptest.New(t).Token(idptest.AWS("i-1")) }),
			token, "issuer is unknown"},
		"audience": {aws(world.Claims{"aud": "other"}), token, "wrong audience"},
		"expired":  {aws(world.Claims{"exp": 1}), token, "expired"},
		"alg none": {edited(func(p *process) {
			p.token = base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." +
				strings.Split(p.token, ".")[1] + "."
		}), token, `algorithm "none"`},
		"no token": {edited(func(p *process) { p.token = "" }), codes.InvalidArgument, "0 bytes"},
		"a pod's token": {edited(func(p *process) { p.token = w.PodToken(t, world.Pod{}) }), token,
			"not from a registered identity provider"},
		"a CI job": {edited(func(p *process) { p.token = w.CI.Token(idptest.AWS("i-1")) }), denied,
			"not enabled for agent"},
		"another cloud": {edited(func(p *process) { p.cloud = "gcp" }), denied, "--preset aws,"},
		"no key":        {edited(func(p *process) { p.public = nil }), codes.InvalidArgument, "key_file"},
		"a foreign key": {edited(func(p *process) { _, p.public = lastingKey(t) }), token, "signature"},
		"no instance":   {aws(within(world.Claims{arn: nil})), denied, arn},
		"two instances": {aws(within(world.Claims{arn: []string{
			"arn:aws:ec2:r:123456789012:instance/i-1", "arn:aws:ec2:r:123456789012:instance/i-2",
		}})), denied, arn},
		"an instance in the caller's tags": {aws(within(world.Claims{
			arn: nil, "request_tags": world.Claims{arn: "arn:aws:ec2:r:123456789012:instance/i-1"},
		})), denied, arn},
		"slashes": {
			aws(within(world.Claims{arn: "arn:aws:ec2:r:123456789012:instance/i-1/../i-2"})), denied, arn,
		},
		"control": {
			aws(world.Claims{"sub": "arn:aws:iam::123456789012:role/a\nb"}), token, "control characters",
		},
		"a foreign role": {aws(world.Claims{"sub": "arn:aws:iam::2:role/web"}), denied, "instance's account"},
		"a user":         {aws(world.Claims{"sub": "arn:aws:iam::123456789012:user/web"}), denied, "an IAM role"},
		"a uniform scale set": {
			azure(world.Claims{"xms_mirid": idptest.AzureGroup + "Microsoft.Compute/virtualMachineScaleSets/a"}),
			denied, "flexible",
		},
		"an application": {azure(world.Claims{"xms_mirid": nil}), denied, "xms_mirid"},
	} {
		before := len(w.Audit.Find(audit.AttestNode, audit.Refused))
		err := w.refusal(c.process)
		t.Run(name, func(t *testing.T) {
			servertest.WantCode(t, err, c.code, c.says)
			if got := w.Audit.Find(audit.AttestNode, audit.Refused)[before:]; len(got) != 1 {
				t.Errorf("records %+v", got)
			}
			if c.token != "" {
				w.WantNoSecrets(t, err, c.token)
			}
		})
	}
	if n := w.State.AgentCount() - agents; n != 0 {
		t.Errorf("%d new agents", n)
	}
	_, err := w.Add(func(p *adminv1.Provider) { p.Agents = true })
	servertest.WantCode(t, err, codes.InvalidArgument, "--agents needs --preset")
}

// TestInstanceReplay has another process of the instance show the agent's token, and tokens of its own.
func TestInstanceReplay(t *testing.T) {
	w := newCloudWorld(t)
	agent := w.process("azure", idptest.Azure("web-1"))
	id, cert, err := w.join(agent)
	w.State.Must(err)
	revision := w.State.Revision()

	replay := w.process("azure", nil)
	replay.token = agent.token
	otherIdentity := w.process("azure", changed(idptest.Azure(""), world.Claims{
		"oid": "other", "xms_mirid": idptest.AzureGroup + "Microsoft.ManagedIdentity/userAssignedIdentities/admin",
		"xms_az_rid": strings.ToUpper(idptest.AzureGroup) + "Microsoft.Compute/virtualMachines/WEB-1",
	}))
	for _, p := range []process{replay, otherIdentity} {
		servertest.WantCode(t, w.refusal(p), codes.PermissionDenied, "different persistent key", "agent evict "+id)
	}
	if got := w.Audit.Find(audit.AttestNode, audit.Refused); len(got) != 2 || !slices.Contains(got[0].Subjects, id) {
		t.Errorf("records %+v", got)
	}
	// A stolen SVID registers no key, and a copy of the disk is not enough without a token.
	if got, err := w.renew(cert, replay.public); err != nil || got.KeyOnRecord || got.KeyRefused == "" {
		t.Errorf("renewal with another key: %v, %v", got, err)
	}
	_, err = comeBack(t, w.Guest, agent.key, byID(id, agent.public))
	servertest.WantCode(t, err, codes.Unauthenticated)
	if w.State.Revision() != revision {
		t.Error("a refusal caused a write")
	}
	w.State.Must(w.refusal(agent)) // after a reboot

	// An agent that has lost its key gets in after an eviction, which ends the old key.
	w.State.Must(servertest.ErrOf(w.Admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: id})))
	w.State.Must(w.refusal(replay))
	servertest.WantCode(t, w.refusal(agent), codes.PermissionDenied, "different persistent key")
	w.State.Must(w.State.BanAgent(t.Context(), id))
	servertest.WantCode(t, w.refusal(replay), codes.PermissionDenied, "banned")
}

// An eviction lets any process of the instance become its agent, and so get what only the role security may give.
func TestEvictingAnInstanceNeedsSecurity(t *testing.T) {
	w, ctx := newCloudWorld(t), t.Context()
	id, _, err := w.join(w.process("aws", idptest.AWS("i-1")))
	w.State.Must(err)
	evict, unban := &adminv1.NameRequest{Name: id}, &adminv1.NameRequest{Name: id, Banned: true}
	wantRefused := func(req *adminv1.NameRequest) {
		for _, role := range []identity.AdminRole{identity.AdminOnCall, identity.AdminOperator} {
			conn := w.AsConn(t, role)
			_, err := adminv1.NewAdminClient(conn).EvictAgent(ctx, req)
			servertest.WantCode(t, err, codes.PermissionDenied, "needs the role security")
			_, err = adminv1.NewPreviewClient(conn).EvictAgent(ctx, req)
			servertest.WantCode(t, err, codes.PermissionDenied, "needs the role security")
		}
	}
	wantRefused(evict)
	w.State.Must(servertest.ErrOf(w.As(t, identity.AdminOnCall).BanAgent(ctx, evict)))
	wantRefused(unban)
	w.State.Must(servertest.ErrOf(w.As(t, identity.AdminSecurity).EvictAgent(ctx, unban)))
	if _, ok := w.State.Agent(id); ok {
		t.Error("the agent is still on record")
	}
}

func TestBannedInstanceGetsNothingWithoutAgent(t *testing.T) {
	w := newCloudWorld(t)
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"idp:name:aws"}, SpiffeId: world.SecretsTD + "/direct"})
	banned := w.process("aws", idptest.AWS("i-1"))
	id, _, err := w.join(banned)
	w.State.Must(err)
	w.MustSVID(banned.token, "/direct")
	stream, _, err := w.Follow(t, banned.token)
	w.State.Must(err)
	proven, _, err := w.Services.Providers.Prove(t.Context(), []byte(banned.token))
	w.State.Must(err)
	w.State.Must(w.State.BanAgent(t.Context(), id))
	servertest.WantCode(t, world.FollowEnd(stream), codes.PermissionDenied, "is banned")
	if ids, _, decided := w.Services.Issuance.ExpectedIDs(proven); len(ids) > 0 || !decided {
		t.Errorf("its database logins would last as those of %v", ids)
	}
	servertest.WantCode(t, servertest.ErrOf(w.SVID(banned.token)), codes.PermissionDenied, "is banned")
	servertest.WantCode(t, servertest.ErrOf(w.ReadBy(banned.token)), codes.PermissionDenied, "is banned")
	w.MustSVID(w.process("aws", idptest.AWS("i-2")).token, "/direct")

	w.register("aws", func(p *adminv1.Provider) { p.Agents = false })
	servertest.WantCode(t, servertest.ErrOf(w.SVID(banned.token)), codes.PermissionDenied, "is banned")
}

// TestInstanceShowsItsTokenDaily: a stolen SVID must not outlive the instance.
func TestInstanceShowsItsTokenDaily(t *testing.T) {
	w := newCloudWorld(t)
	agent := w.process("aws", idptest.AWS("i-1"))
	id, cert, err := w.join(agent)
	w.State.Must(err)
	renewAfter := func(age time.Duration) error {
		record, _ := w.State.Agent(id)
		aged := *record
		aged.AttestedAt = time.Now().Add(-age)
		w.State.Must(servertest.ErrOf(w.State.PutAgent(t.Context(), aged)))
		return servertest.ErrOf(w.renew(cert, agent.public))
	}
	w.State.Must(renewAfter(23 * time.Hour))
	servertest.WantCode(t, renewAfter(25*time.Hour), codes.FailedPrecondition, "attest again")
	_, cert, err = w.join(agent)
	w.State.Must(err)
	w.State.Must(servertest.ErrOf(w.renew(cert, agent.public)))
}

func TestInstanceRestsOnProvider(t *testing.T) {
	for name, end := range map[string]func(*cloudWorld){
		"deleted":        func(w *cloudWorld) { w.State.Must(w.State.DeleteProvider(context.Background(), "aws")) },
		"without agents": func(w *cloudWorld) { w.register("aws", func(p *adminv1.Provider) { p.Agents = false }) },
		"another condition": func(w *cloudWorld) {
			w.register("aws", func(p *adminv1.Provider) { p.Require = []string{"sub=other"} })
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newCloudWorld(t)
			agent := w.process("aws", idptest.AWS("i-1"))
			id, cert, err := w.join(agent)
			w.State.Must(err)
			stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(servertest.Context(t))
			w.State.Must(err)
			w.State.Must(stream.Send(world.HelloOf(&nodev1.Hello{Hostname: "renamed"})))
			w.State.Must(servertest.ErrOf(stream.Recv()))
			if st := w.Services.Push.AgentStatus(id); st.Hostname != "renamed" || st.Address != "127.0.0.1" {
				t.Errorf("status %+v", st)
			}

			end(w)
			for err == nil {
				_, err = stream.Recv()
			}
			servertest.WantCode(t, err, codes.PermissionDenied, "deleted or changed")
			servertest.WantCode(t, servertest.ErrOf(w.renew(cert, nil)), codes.PermissionDenied, "deleted or changed")
			if w.refusal(agent) == nil {
				t.Error("it attests again")
			}

			// The record has kept the key, so the change opens no race for the instance.
			w.register("aws", nil)
			other := w.process("aws", idptest.AWS("i-1"))
			servertest.WantCode(t, w.refusal(other), codes.PermissionDenied, "persistent key")
			_, cert, err = w.join(agent)
			w.State.Must(err)
			w.State.Must(servertest.ErrOf(w.renew(cert, agent.public)))
		})
	}
}

func TestTokenLabels(t *testing.T) {
	w := world.NewProviderWorld(t)
	ctx, tokens := t.Context(), adminv1.NewJoinTokensClient(world.DialWith(t, w.Socket, insecure.NewCredentials()))
	request := &adminv1.CreateTokenRequest{Purpose: "agent", Name: "web-1", Labels: map[string]string{"role": "web"}}
	join := func(secret string) (*nodev1.AgentSVID, *tls.Certificate, error) {
		key, public := servertest.NewKey(t)
		begin := world.ByJoin(secret, public)
		begin.Hostname = "its-own-word"
		svid, err := world.Attest(t, w.Guest, begin)
		return svid, &tls.Certificate{Certificate: svid.GetChain(), PrivateKey: key}, err
	}
	revoke := func(name string) error {
		return servertest.ErrOf(tokens.RevokeJoinToken(ctx, &adminv1.RevokeJoinTokenRequest{Name: name}))
	}
	web := []string{"agent:label:role:web", "unix:uid:7"}
	w.CreateEntry(t, &adminv1.Entry{Selectors: web, SpiffeId: world.SecretsTD + "/web"})
	process := &workloadv1.Evidence{Selectors: web[1:]}

	for range 2 { // the machine is rebuilt, and the entry stays
		svid, cert, err := join(w.JoinToken(t, request).Secret)
		w.State.Must(err)
		if got := w.IssueOne(t, w.Dial(t, cert), process); len(got.Svids) != 1 {
			t.Errorf("%v", got)
		}
		if a, _ := w.State.Agent(svid.SpiffeId); a.Name != "web-1" || a.Address != "127.0.0.1" {
			t.Errorf("record %+v", a)
		}
		servertest.WantCode(t, revoke(svid.SpiffeId[strings.LastIndex(svid.SpiffeId, "/")+1:]),
			codes.FailedPrecondition, "agent ban "+svid.SpiffeId)
	}
	_, plain, err := join(w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret)
	w.State.Must(err)
	world.WantError(t, w.IssueOne(t, w.Dial(t, plain), process), codes.PermissionDenied)
	world.WantError(t, w.IssueOne(t, w.Dial(t, plain), &workloadv1.Evidence{Selectors: web}), codes.PermissionDenied)

	// The name means the one unused token.
	servertest.WantCode(t, revoke("web-1"), codes.InvalidArgument, "2 join tokens")
	unused := w.JoinToken(t, request).Secret
	w.State.Must(revoke("web-1"))
	_, _, err = join(unused)
	servertest.WantCode(t, err, codes.Unauthenticated, "revoked")
	servertest.WantCode(t, revoke("absent"), codes.NotFound)
	servertest.WantCode(t, revoke(""), codes.NotFound)
	list, err := tokens.ListJoinTokens(ctx, &adminv1.ListJoinTokensRequest{})
	w.State.Must(err)
	var states []string
	for _, j := range list.Tokens {
		states = append(states, j.State+":"+j.Name+":"+j.Labels["role"])
	}
	if slices.Sort(states); strings.Join(states, " ") != "revoked:web-1:web used:: used:web-1:web used:web-1:web" {
		t.Errorf("listed %v", states)
	}

	for says, bad := range map[string]*adminv1.CreateTokenRequest{
		"only an agent's join token": {Purpose: "server", Labels: request.Labels},
		"no value":                   {Purpose: "agent", Labels: map[string]string{"role": ""}},
		"label key":                  {Purpose: "agent", Labels: map[string]string{"role:web": "x"}},
		"such as web-1":              {Purpose: "agent", Name: "a\x1b[2J"},
	} {
		servertest.WantCode(t, servertest.ErrOf(w.Admin(t).CreateToken(ctx, bad)), codes.InvalidArgument, says)
	}
}

// TestLabelGivesNoPower: an operator chooses labels, so one must not lead to more than an operator has.
func TestLabelGivesNoPower(t *testing.T) {
	w := world.NewProviderWorld(t)
	web := []string{"agent:label:role:web", "unix:uid:7"}
	const guarded = world.SecretsTD + "/guarded"
	w.Policy("shop/a /guarded read guarded")
	for _, e := range []*adminv1.Entry{
		{Selectors: web, SpiffeId: world.SecretsTD + "/admin", AdminRole: string(identity.AdminReader)},
		{Selectors: web, SpiffeId: world.SecretsTD + "/below", Downstream: true},
		{Selectors: web, SpiffeId: guarded},
	} {
		servertest.WantCode(t, servertest.ErrOf(w.Admin(t).CreateEntry(t.Context(), e)),
			codes.InvalidArgument, "join token")
	}
}
