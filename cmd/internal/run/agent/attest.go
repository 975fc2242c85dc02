package agent

import (
	"cmp"
	"context"
	"crypto"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/cmd/internal/run/platform"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// setCredential gives the agent the kind of node attestation that its configuration names.
func setCredential(ctx context.Context, conf *agent.Config, c *config.Agent, log *slog.Logger) error {
	switch {
	case c.Attest.JoinTokenFile != "":
		return joinToken(ctx, conf, c)
	case c.Attest.Kube != nil:
		path := c.Attest.Kube.TokenPath
		// The kubelet's file may be readable by the pod's group, so its mode is not checked.
		conf.Credential = agent.KubeToken(c.Attest.Kube.Cluster, func() ([]byte, error) {
			return input.ReadToken(path)
		})
	case c.Attest.X509Pop != nil:
		x := c.Attest.X509Pop
		input.WarnOfDamage(log, "attest.x509pop.cert_file", x.CertFile)
		conf.Credential = agent.X509Pop(func() ([][]byte, crypto.Signer, error) {
			return loadPair(x.CertFile, x.KeyFile)
		})
	case c.Attest.Cloud != nil:
		source, err := platform.New(c.Attest.Cloud.Platform, c.Attest.Cloud.Audience, os.Getenv)
		if err != nil {
			return err
		}
		conf.Credential = describedCredential{
			Credential: agent.CloudInstance(c.Attest.Cloud.Platform, source.Token),
			kind:       c.Attest.Cloud.Platform, setting: c.Attest.Cloud.Audience,
		}
	case c.Attest.TPM != nil:
		conf.Credential = describedCredential{
			Credential: agent.FromProver(&tpm.Prover{Device: c.Attest.TPM.Device}),
			kind:       node.KindTPM, setting: c.Attest.TPM.Device,
		}
	}
	return nil
}

// describedCredential lets the agent notice that its saved identity comes from another attest setting.
type describedCredential struct {
	agent.Credential
	kind, setting string
}

func (c describedCredential) Describe() (kind, setting string) { return c.kind, c.setting }

// stdinPatience is how long an agent that is already admitted waits for a new token on standard input.
const stdinPatience = 5 * time.Second

// joinToken takes the addresses and the pin from the token if the configuration has none. An agent whose lasting key is
// registered no longer needs the token, but uses one that is supplied later.
func joinToken(ctx context.Context, conf *agent.Config, c *config.Agent) error {
	source := func() (node.Token, error) { return readToken(ctx, c.Attest.JoinTokenFile) }
	if durable.IsStdin(c.Attest.JoinTokenFile) {
		source = sync.OnceValues(source)
		if agent.Admitted(conf.KeyFile) { // a restart must not hang on a pipe that nobody closes
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, stdinPatience)
			defer cancel()
		}
	}
	read := func() (node.Token, error) {
		t, err := source()
		if len(c.Servers) > 0 {
			t.Addresses = nil
		}
		if c.CAPin != "" {
			t.Pin = ""
		}
		return t, err
	}
	last, err := read()
	if err != nil && !agent.Admitted(conf.KeyFile) {
		return err
	}
	if len(conf.Servers) == 0 {
		conf.Servers = last.Addresses
	}
	conf.Pin = cmp.Or(conf.Pin, last.Pin)
	conf.Credential = agent.JoinTokens(func() (node.Token, error) {
		t, err := read()
		// the file is missing or half written, and the previous token may still be valid
		if err != nil && last.Secret != "" {
			return last, nil
		}
		last = t
		return t, err
	})
	return nil
}

func readToken(ctx context.Context, path string) (node.Token, error) {
	raw, err := durable.ReadPrivate(ctx, path, node.MaxTokenString+2)
	if err != nil {
		return node.Token{}, fmt.Errorf("reading attest.join_token_file: %w", err)
	}
	text, err := textfile.Value(raw)
	if err != nil {
		return node.Token{}, fmt.Errorf("%w: reading attest.join_token_file %s: %w", identity.ErrInvalid, path, err)
	}
	t, err := node.ParseToken(string(text))
	if err != nil {
		return node.Token{}, fmt.Errorf("reading attest.join_token_file %s: %w", path, err)
	}
	if t.Purpose != identity.JoinAgent {
		return node.Token{}, fmt.Errorf(
			"%w: the join token in %s is for a %s, not for an agent. To create an agent token, run: `countersign "+
				"token create --agent`",
			identity.ErrInvalid, path, t.Purpose)
	}
	return t, nil
}

func loadPair(certFile, keyFile string) ([][]byte, crypto.Signer, error) {
	cert, err := input.ReadFile(certFile, 64<<10)
	if err != nil {
		return nil, nil, err
	}
	key, err := durable.ReadPrivateFile(keyFile, 64<<10)
	if err != nil {
		return nil, nil, err
	}
	defer clear(key)
	pair, err := certfile.KeyPair(cert, key)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: %s and %s: %v", identity.ErrInvalid, certFile, keyFile, err)
	}
	return pair.Certificate, pair.PrivateKey.(crypto.Signer), nil
}
