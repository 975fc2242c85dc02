// Package kms is a KMS v2 provider for the Kubernetes API server, for countersign-agent kms. It holds no key: it passes
// the API server's seeds to a transit key, as a workload of the machine's agent.
package kms

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	kmsv2 "k8s.io/kms/apis/v2"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// Both are stored in etcd, the first as associated data, so they never change.
	transitContext = "kubernetes kms v2"
	keyIDPrefix    = "countersign:"

	// callTimeout limits a call to the agent, which may try several members.
	callTimeout = 30 * time.Second
	// statusWait is how long Status waits for members before it repeats its last answer. The API server's default
	// timeout is 3 s.
	statusWait = time.Second
)

// provider serves the API server's three calls.
type provider struct {
	kmsv2.UnimplementedKeyManagementServiceServer
	agent      secretv1.SecretsClient
	key        string
	clusterCAs [][]byte
	log        *slog.Logger
	life       context.Context // of the probes, which outlast the calls that start them
	probes     singleflight.Group
	failure    atomic.Pointer[failure]

	mu      sync.Mutex
	keyID   string // of the last probe that members answered; empty: none, or they refused it
	version uint32 // of the last probe that succeeded
	fault   string // of the last probe, so that it is logged once

	used []*secretv1.UsedKeyVersion // replaced under mu, and never modified
}

// keyID names key material, because the API server keeps its seed for as long as the ID stays the same.
func keyID(key string, res *secretv1.TransitResponse) string {
	return fmt.Sprintf("%s%s:v%d:%x", keyIDPrefix, key, res.KeyVersion, res.KeyFingerprint)
}

func (p *provider) transit(ctx context.Context, operation, key string,
	input []byte) (*secretv1.TransitResponse, error) {
	caller := &secretv1.KMSProvider{ClusterCas: p.clusterCAs}
	if operation == "encrypt" { // a member that lags must not take the API server back to an older version
		p.mu.Lock()
		caller.SeenVersion, caller.Used = p.version, p.used
		p.mu.Unlock()
	}
	ctx, cancel := context.WithTimeout(secrets.Header(ctx), callTimeout)
	defer cancel()
	res, err := p.agent.Transit(ctx, &secretv1.TransitRequest{
		Operation: operation, Key: key, Input: input, Context: []byte(transitContext), Kms: caller,
	})
	if err != nil {
		return nil, secrets.Explain(err)
	}
	if key == p.key {
		p.noteUsed(&secretv1.UsedKeyVersion{
			Version: res.KeyVersion, Fingerprint: res.KeyFingerprint, CreatedAt: res.KeyCreatedAt,
		})
	}
	return res, nil
}

// Encrypt encrypts a seed. The API server calls it when it starts, and when the key ID changes.
func (p *provider) Encrypt(ctx context.Context, req *kmsv2.EncryptRequest) (*kmsv2.EncryptResponse, error) {
	defer clear(req.Plaintext)
	res, err := p.transit(ctx, "encrypt", p.key, req.Plaintext)
	if err != nil {
		return nil, p.failed("encrypting", req.Uid, err)
	}
	return &kmsv2.EncryptResponse{Ciphertext: res.Output, KeyId: keyID(p.key, res)}, nil
}

// Decrypt decrypts a seed that the API server has found in etcd.
func (p *provider) Decrypt(ctx context.Context, req *kmsv2.DecryptRequest) (*kmsv2.DecryptResponse, error) {
	seed, err := p.decrypt(ctx, req)
	p.noteDecrypt(req, err)
	if err != nil {
		return nil, p.failed("decrypting", req.Uid, err)
	}
	return &kmsv2.DecryptResponse{Plaintext: seed}, nil
}

func (p *provider) decrypt(ctx context.Context, req *kmsv2.DecryptRequest) ([]byte, error) {
	rest, ours := strings.CutPrefix(req.KeyId, keyIDPrefix)
	if !ours {
		return nil, fmt.Errorf("%w: this data was encrypted by another kind of KMS provider (key ID %+.80q). Keep "+
			"that provider in the EncryptionConfiguration, and give the Countersign provider a different name",
			identity.ErrInvalid, req.KeyId)
	}
	// After a change of --key, etcd holds ciphertexts of both keys, and the API server needs all of them to start.
	key, _, _ := strings.Cut(rest, ":")
	res, err := p.transit(ctx, "decrypt", key, req.Ciphertext)
	switch {
	case key != p.key && errors.Is(err, identity.ErrDenied):
		return nil, fmt.Errorf("%w. The data was encrypted with a different transit key, %+.80q. Correct --key, or "+
			"add a secret policy that lets this KMS provider decrypt with that key", err, key)
	case errors.Is(err, identity.ErrInvalid), errors.Is(err, identity.ErrNotFound):
		p.noteNeeded(req.KeyId)
		return nil, fmt.Errorf("%w. Decrypting this data needs the key ID %+.400q. If that key version is lost, "+
			"restore a backup that has it", err, req.KeyId)
	case err != nil:
		return nil, err
	case keyID(key, res) != req.KeyId:
		clear(res.Output)
		return nil, fmt.Errorf("%w: the Kubernetes object may be damaged. It was encrypted with key ID %s, but the "+
			"API server stored it with key ID %+.400q. Restore or recreate the object",
			identity.ErrInvalid, keyID(key, res), req.KeyId)
	}
	return res.Output, nil
}

// failed logs an error under the API server's ID for the call, and returns it as a status with its whole text.
func (p *provider) failed(what, uid string, err error) error {
	p.log.Warn("a request from the API server failed", "call", what, "uid", identity.Printable(uid), "error", err)
	return status.Errorf(api.Code(err), "%s with transit key %s: %v", what, p.key, err)
}

// Status returns the key ID of the newest version.
//
// An API server whose Status fails is not ready, and refuses writes three minutes later, although its seed would still
// do. So while no member answers, Status repeats the last key ID. A refusal is passed on: that is how an admin takes
// the key from a running cluster. After a failed Decrypt, the answer also reports ill health: see health.go.
func (p *provider) Status(ctx context.Context, _ *kmsv2.StatusRequest) (*kmsv2.StatusResponse, error) {
	var late <-chan time.Time
	if p.lastKeyID() != "" {
		wait := statusWait
		if deadline, ok := ctx.Deadline(); ok {
			wait = min(wait, time.Until(deadline)/2)
		}
		late = time.After(wait)
	}
	// If the last key ID is gone when the timer fires, the probe has just been refused and is about to report that.
	for done := p.startProbe(); ; {
		var err error
		select {
		case r := <-done:
			err = r.Err
		case <-late:
		case <-ctx.Done():
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		if id := p.lastKeyID(); id != "" {
			return &kmsv2.StatusResponse{Version: "v2", Healthz: p.healthz(), KeyId: id}, nil
		}
		if err != nil {
			return nil, status.Errorf(api.Code(err), "trying transit key %s: %v", p.key, err)
		}
	}
}

func (p *provider) lastKeyID() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.keyID
}

// startProbe starts a probe, or joins the one that is running.
func (p *provider) startProbe() <-chan singleflight.Result {
	return p.probes.DoChan("", func() (any, error) { return nil, p.probe() })
}

// probeUntilAnswered makes the log say whether the set-up works, before any API server depends on it.
func (p *provider) probeUntilAnswered() {
	first := task.Task{Name: "try the transit key", Backoff: retry.Backoff{Min: time.Second, Max: callTimeout}}
	first.Retry(p.life, func(context.Context) error { // probe logs its outcome
		if err := (<-p.startProbe()).Err; !isRefusal(err) {
			return err
		}
		return nil
	})
}

// probe tries the key, and notes the outcome.
func (p *provider) probe() error {
	res, err := p.roundTrip()
	if err == nil {
		p.retryFailure()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		if id := keyID(p.key, res); id != p.keyID || p.fault != "" {
			p.log.Info("the transit key works", "key_id", id)
			p.keyID, p.version, p.fault = id, res.KeyVersion, ""
		}
		return nil
	}
	if isRefusal(err) {
		p.keyID = ""
	}
	if err.Error() == p.fault || p.life.Err() != nil {
		return err
	}
	if p.fault = err.Error(); p.keyID != "" {
		p.log.Warn("no member answers. The API server works only until it needs an encryption key that is not "+
			"cached, so do not restart the API server or this provider", "error", err)
	} else {
		p.log.Error("the transit key cannot be used, so the API server is not ready", "key", p.key, "error", err)
	}
	return err
}

// roundTrip also decrypts. With a policy that only lets it encrypt, a cluster would work until its next restart.
func (p *provider) roundTrip() (*secretv1.TransitResponse, error) {
	text := []byte("status")
	sealed, err := p.transit(p.life, "encrypt", p.key, text)
	if err != nil {
		return nil, err
	}
	opened, err := p.transit(p.life, "decrypt", p.key, sealed.Output)
	if err == nil && !bytes.Equal(opened.Output, text) {
		err = fmt.Errorf("%w: the KMS provider's encryption key (--key) failed its self-test, because the decrypted "+
			"data differs from the original", identity.ErrPrecondition)
	}
	return sealed, err
}

// isRefusal reports whether an error is a decision, and not a fault that may pass.
func isRefusal(err error) bool {
	switch api.Code(err) {
	case codes.PermissionDenied, codes.NotFound, codes.InvalidArgument, codes.FailedPrecondition:
		return true
	}
	return false
}
