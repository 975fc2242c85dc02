package agent

import (
	"context"
	"crypto"
	"fmt"

	"countersign.io/countersign/agent/internal/state"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
)

// Credential is how an agent proves its node: JoinToken, KubeToken, X509Pop, CloudInstance or FromProver.
type Credential interface {
	// begin is Prove of node.Prover. lasting is the key in Config.KeyFile, and is not nil if needsKey is true.
	begin(ctx context.Context, publicKey []byte,
		lasting *state.LastingKey) (*nodev1.AttestRequest_Begin, node.Responder, error)
	// needsKey: every process of the machine can get the evidence, so it counts only together with the lasting key.
	// Members also ask for such evidence again once a day, instead of renewing the agent's SVID.
	needsKey() bool
	// reusable: the same credential works again.
	reusable() bool
	// String never shows a secret.
	String() string
}

// JoinToken proves the node by the one-time secret of a join token (node.Token.Secret).
func JoinToken(secret string) Credential {
	return JoinTokens(func() (node.Token, error) { return node.Token{Secret: secret}, nil })
}

// JoinTokens is like JoinToken, but calls read at each attestation, because an operator may have created a new token.
// The token's addresses add to Config.Servers, and its pin overrides Config.Pin.
func JoinTokens(read func() (node.Token, error)) Credential { return &joinToken{read: read} }

// KubeToken proves the node by the service account token of the agent's own pod, in the kube cluster of that registered
// name. read is called at each attestation: the kubelet replaces the token.
func KubeToken(cluster string, read func() ([]byte, error)) Credential {
	return FromProver(&node.KubeProver{Cluster: cluster, Read: read})
}

// X509Pop proves the node by a certificate (DER, leaf first) and its key. load is called at each attestation, and
// whenever "countersign check" runs. The calls may overlap.
func X509Pop(load func() (chain [][]byte, key crypto.Signer, err error)) Credential {
	return FromProver(&node.X509PopProver{Load: load})
}

// FromProver proves the node by any kind of evidence that works again after a restart.
func FromProver(p node.Prover) Credential { return &prover{p} }

type prover struct{ node.Prover }

func (c *prover) reusable() bool   { return true }
func (c *prover) needsKey() bool   { return false }
func (c *prover) GoString() string { return c.String() }

func (c *prover) begin(ctx context.Context, public []byte,
	_ *state.LastingKey) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	return c.Prove(ctx, public)
}

// CloudInstance proves a virtual machine by its platform's OpenID Connect token, together with the key in
// Config.KeyFile. cloud is node.KindAWS, KindGCP or KindAzure. token is called at each attestation.
func CloudInstance(cloud string, token func(context.Context) ([]byte, error)) Credential {
	return &cloudInstance{cloud: cloud, token: token}
}

type cloudInstance struct {
	cloud string
	token func(context.Context) ([]byte, error)
}

func (c *cloudInstance) reusable() bool   { return true }
func (c *cloudInstance) needsKey() bool   { return true }
func (c *cloudInstance) String() string   { return "token from " + c.cloud }
func (c *cloudInstance) GoString() string { return c.String() }

func (c *cloudInstance) begin(ctx context.Context, public []byte,
	lasting *state.LastingKey) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	token, err := c.token(ctx)
	if err != nil {
		return nil, nil, err
	}
	begin, respond := node.ProveInstance(c.cloud, token, lasting.Private, public)
	return begin, respond, nil
}

type joinToken struct {
	read func() (node.Token, error)
}

func (c *joinToken) reusable() bool   { return false }
func (c *joinToken) needsKey() bool   { return false }
func (c *joinToken) String() string   { return "join token" }
func (c *joinToken) GoString() string { return c.String() }

func (c *joinToken) begin(context.Context, []byte,
	*state.LastingKey) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	t, err := c.read()
	if err != nil {
		return nil, nil, fmt.Errorf("reading the join token: %w", err)
	}
	if err := node.CheckSecret(t.Secret); err != nil {
		return nil, nil, err
	}
	return &nodev1.AttestRequest_Begin{Evidence: &nodev1.AttestRequest_Begin_JoinToken{JoinToken: t.Secret}}, nil, nil
}

// keyCredential lets in an agent that is on record by its lasting key.
type keyCredential struct {
	pair     *state.LastingKey
	name     string // SPIFFE ID, or
	isSecret bool   // the secret of the join token that the agent has spent
}

func (c *keyCredential) reusable() bool   { return true }
func (c *keyCredential) needsKey() bool   { return false }
func (c *keyCredential) String() string   { return "persistent key" }
func (c *keyCredential) GoString() string { return c.String() }

func (c *keyCredential) begin(_ context.Context, public []byte,
	_ *state.LastingKey) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	e := &nodev1.AttestRequest_Lasting{
		Key: c.pair.Public, Name: &nodev1.AttestRequest_Lasting_SpiffeId{SpiffeId: c.name},
	}
	if c.isSecret {
		e.Name = &nodev1.AttestRequest_Lasting_JoinToken{JoinToken: c.name}
	}
	return &nodev1.AttestRequest_Begin{Evidence: &nodev1.AttestRequest_Begin_Lasting{Lasting: e}},
		func(challenge []byte) ([]byte, error) {
			return node.SignLasting(c.pair.Private, challenge, public, c.name)
		}, nil
}
