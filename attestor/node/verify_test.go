package node

import (
	"context"
	"crypto"
	"crypto/elliptic"
	"crypto/x509"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

var (
	errBadToken = errors.New("bad token")
	errHungUp   = errors.New("the agent hung up")
)

func hangUp([]byte) ([]byte, error) { return nil, errHungUp }

func TestWhichPodMayBeAnAgent(t *testing.T) {
	v := KubeVerifier{
		VerifyToken: func(_ context.Context, token []byte) (cluster, kubeNode, account string, err error) {
			account, cluster, ok := strings.Cut(string(token), "@")
			if !ok {
				return "", "", "", errBadToken
			}
			return cluster, "node-1", account, nil
		},
		Cluster: func(name string) (*identity.KubeCluster, bool) {
			return &identity.KubeCluster{Name: name, AgentAccounts: []string{"cs/agent"}}, name == "prod"
		},
	}
	for name, c := range map[string]struct {
		token, claimedCluster string
		want                  error
	}{
		"an agent's account":       {"cs/agent@prod", "", nil},
		"it names its cluster":     {"cs/agent@prod", "prod", nil},
		"it names another cluster": {"cs/agent@prod", "test", identity.ErrDenied},
		"an unregistered cluster":  {"cs/agent@test", "", identity.ErrDenied},
		"a workload's account":     {"shop/web@prod", "", identity.ErrDenied},
		"a rejected token":         {"forged", "", errBadToken},
		"no token":                 {"", "", identity.ErrInvalid},
		"an oversized token":       {strings.Repeat("a", identity.MaxTokenBytes+1), "", identity.ErrInvalid},
	} {
		begin := &nodev1.AttestRequest_Begin{
			Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: c.token}, KubeCluster: c.claimedCluster,
		}
		if _, err := v.Verify(t.Context(), Request{Begin: begin}); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

const azureGroup = "/subscriptions/ab-1/resourceGroups/shop/providers/"

// machineClaims holds what each cloud says about a virtual machine.
var machineClaims = map[string]claims{
	KindAWS: {
		awsClaims + "ec2_source_instance_arn": "arn:aws:ec2:eu-north-1:1:instance/i-0a",
		awsClaims + "aws_account":             "1", "sub": "arn:aws:iam::1:role/web",
	},
	KindGCP: {
		gceClaims + "zone": "europe-west10-a", gceClaims + "project_id": "shop",
		gceClaims + "project_number": "1", gceClaims + "instance_id": "2",
	},
	KindAzure: {"xms_mirid": azureGroup + "Microsoft.Compute/virtualMachines/web", "oid": "1"},
}

// instance is a virtual machine that attests successfully, unless a test changes it.
type instance struct {
	Request
	cloud    string
	claims   claims
	provider identity.Provider
	tokenErr error
}

func newInstance(t *testing.T, cloud, token string) *instance {
	key, public := lastingPair(t, elliptic.P256())
	svidKey := []byte("the SVID's key")
	begin, respond := ProveInstance(cloud, []byte(token), key, svidKey)
	begin.LastingKey, begin.PublicKey = public, svidKey
	return &instance{
		Request: Request{Begin: begin, Challenge: respond}, cloud: cloud, claims: maps.Clone(machineClaims[cloud]),
		provider: identity.Provider{Name: "cloud", Preset: cloud, Agents: true},
	}
}

func (i *instance) verifyToken(context.Context, []byte) (*identity.Provider, []identity.Selector, error) {
	var selectors []identity.Selector
	for name, value := range i.claims {
		selectors = append(selectors, identity.Selector(identity.SelectorClaim+":"+name+":"+value))
	}
	return &i.provider, selectors, i.tokenErr
}

func (i *instance) attest(ctx context.Context) error {
	_, err := InstanceVerifier{Cloud: i.cloud, VerifyToken: i.verifyToken}.Verify(ctx, i.Request)
	return err
}

func TestWhichInstanceMayBeAnAgent(t *testing.T) {
	_, otherKey := lastingPair(t, elliptic.P256())
	for name, c := range map[string]struct {
		change func(*instance)
		want   error
	}{
		"a virtual machine":        {func(*instance) {}, nil},
		"a rejected token":         {func(i *instance) { i.tokenErr = errBadToken }, errBadToken},
		"a provider for workloads": {func(i *instance) { i.provider.Agents = false }, identity.ErrDenied},
		"another cloud's provider": {func(i *instance) { i.provider.Preset = KindGCP }, identity.ErrDenied},
		"another agent's key":      {func(i *instance) { i.Begin.LastingKey = otherKey }, identity.ErrUnauthenticated},
		"another key for the SVID": {func(i *instance) { i.Begin.PublicKey = otherKey }, identity.ErrUnauthenticated},
		"no response":              {func(i *instance) { i.Challenge = hangUp }, errHungUp},
	} {
		i := newInstance(t, KindAWS, "token")
		c.change(i)
		if err := i.attest(t.Context()); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestMalformedEvidenceIsRejectedBeforeItsTokenIsVerified(t *testing.T) {
	keyless := newInstance(t, KindAWS, "token")
	keyless.Begin.LastingKey = nil
	for name, i := range map[string]*instance{
		"no persistent key":  keyless,
		"no token":           newInstance(t, KindAWS, ""),
		"an oversized token": newInstance(t, KindAWS, strings.Repeat("a", identity.MaxTokenBytes+1)),
	} {
		i.tokenErr = errBadToken
		if err := i.attest(t.Context()); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%s: got the error %v, want %v", name, err, identity.ErrInvalid)
		}
	}
}

func TestTokenMustIdentifyOneMachine(t *testing.T) {
	const scaleSet = azureGroup + "Microsoft.Compute/virtualMachineScaleSets/web"
	for _, c := range []struct{ cloud, claim, value string }{
		{KindAWS, awsClaims + "ec2_source_instance_arn", ""},
		{KindAWS, awsClaims + "aws_account", "2"},
		{KindAWS, "sub", "arn:aws:iam::2:role/web"},
		{KindAWS, "sub", "arn:aws:iam::1:user/ann"},
		{KindGCP, gceClaims + "zone", ""},
		{KindGCP, gceClaims + "project_id", ""},
		{KindGCP, gceClaims + "project_number", "shop"},
		{KindGCP, gceClaims + "instance_id", "web"},
		{KindAzure, "xms_mirid", ""},
		{KindAzure, "xms_mirid", scaleSet},
		{KindAzure, "xms_az_rid", scaleSet},
		{KindAzure, "oid", ""},
	} {
		i := newInstance(t, c.cloud, "token")
		if err := i.attest(t.Context()); err != nil {
			t.Fatalf("%s: got the error %v, want the unchanged token accepted", c.cloud, err)
		}
		i.claims[c.claim] = c.value
		if err := i.attest(t.Context()); !errors.Is(err, identity.ErrDenied) {
			t.Errorf("%s with %s=%q: got the error %v, want a denial", c.cloud, c.claim, c.value, err)
		}
	}
}

func TestNodeMustHoldTheKeyOfATrustedCertificate(t *testing.T) {
	root, _ := newCA(t, nil, "root")
	stranger, _ := newCA(t, nil, "root")
	v := X509PopVerifier{Roots: x509.NewCertPool()}
	v.Roots.AddCert(root.cert)
	key, svidKey := ecKey(t), []byte("the SVID's key")
	signWith := func(key crypto.Signer) Responder {
		return func(challenge []byte) ([]byte, error) { return SignX509Pop(key, challenge, svidKey) }
	}
	for name, c := range map[string]struct {
		issuer  *testCA
		respond Responder
		want    error
	}{
		"the holder of the key":        {root, signWith(key), nil},
		"a copy of the certificate":    {root, signWith(ecKey(t)), identity.ErrUnauthenticated},
		"no response":                  {root, hangUp, errHungUp},
		"a stranger gets no challenge": {stranger, hangUp, identity.ErrUnauthenticated},
	} {
		evidence := &nodev1.AttestRequest_X509Pop{Chain: [][]byte{c.issuer.issue(t, key, "node-1", nil)}}
		begin := &nodev1.AttestRequest_Begin{
			Evidence: &nodev1.AttestRequest_Begin_X509Pop{X509Pop: evidence}, PublicKey: svidKey,
		}
		r := Request{Begin: begin, Challenge: c.respond, Now: func() time.Time { return popNow }}
		if _, err := v.Verify(t.Context(), r); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestTrustedCertificatesThatProveNoNode(t *testing.T) {
	root, rootDER := newCA(t, nil, "root")
	roots := x509.NewCertPool()
	roots.AddCert(root.cert)
	leaf := func(edit func(*x509.Certificate)) [][]byte { return [][]byte{root.issue(t, ecKey(t), "node-1", edit)} }
	ofLength := func(n int) [][]byte { return append(leaf(nil), slices.Repeat([][]byte{rootDER}, n-1)...) }
	oversized := func(c *x509.Certificate) { c.Subject.Locality = []string{strings.Repeat("a", maxCertBytes)} }
	for name, c := range map[string]struct {
		chain [][]byte
		want  error
	}{
		"the longest chain":        {ofLength(maxChain), nil},
		"one certificate more":     {ofLength(maxChain + 1), identity.ErrInvalid},
		"an oversized certificate": {leaf(oversized), identity.ErrInvalid},
		"a CA that may sign data":  {leaf(func(c *x509.Certificate) { c.IsCA = true }), identity.ErrUnauthenticated},
	} {
		if _, err := VerifyX509PopChain(c.chain, roots, popNow); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestProofCoversNoOversizedPublicKey(t *testing.T) {
	root, _ := newCA(t, nil, "root")
	roots := x509.NewCertPool()
	roots.AddCert(root.cert)
	key, public := lastingPair(t, elliptic.P256())
	chain, challenge := [][]byte{root.issue(t, key, "node-1", nil)}, Challenge()
	for excess, want := range []error{nil, identity.ErrInvalid} {
		svidKey := make([]byte, identity.MaxPublicKeyBytes+excess)
		proof, err := SignX509Pop(key, challenge, svidKey)
		if err != nil {
			t.Fatal(err)
		}
		if _, _, err := VerifyX509Pop(chain, roots, challenge, svidKey, proof, popNow); !errors.Is(err, want) {
			t.Errorf("x509pop, for %d bytes: got the error %v, want %v", len(svidKey), err, want)
		}
		if proof, err = SignLasting(key, challenge, svidKey, "agent"); err != nil {
			t.Fatal(err)
		}
		if err := VerifyLasting(public, challenge, svidKey, "agent", proof); !errors.Is(err, want) {
			t.Errorf("a persistent key, for %d bytes: got the error %v, want %v", len(svidKey), err, want)
		}
	}
}
