package tpm

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/google/go-tpm/legacy/tpm2"
	"github.com/google/go-tpm/tpmutil"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

// Prover is the agent's half. It is not safe for concurrent use.
type Prover struct {
	Device string // a TPM's device, or the Unix socket of swtpm

	ek *endorsement // nil until it is read
}

func (p *Prover) String() string { return "TPM " + p.Device }

// KeyHash returns the name of the TPM's endorsement key.
func (p *Prover) KeyHash() (string, error) {
	var e evidence
	if err := p.use(func(rw io.ReadWriter) error { return p.describeEK(rw, &e) }); err != nil {
		return "", err
	}
	return keyHash(e.EK), nil
}

// Prove implements node.Prover. It leaves nothing open or loaded, because a member may never send its challenge.
func (p *Prover) Prove(_ context.Context, publicKey []byte) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	var seed [32]byte
	rand.Read(seed[:])
	ak := akTemplate(seed)
	var e evidence
	err := p.use(func(rw io.ReadWriter) error {
		if err := p.describeEK(rw, &e); err != nil {
			return err
		}
		return describeAK(rw, ak, &e)
	})
	if err != nil {
		return nil, nil, err
	}
	data, err := json.Marshal(e)
	if err != nil {
		return nil, nil, fmt.Errorf("encoding the TPM's evidence: %w", err)
	}
	return node.OtherEvidence(node.KindTPM, data), func(challenge []byte) ([]byte, error) {
		return p.respond(ak, challenge, publicKey)
	}, nil
}

func (p *Prover) respond(ak tpm2.Public, raw, publicKey []byte) (response []byte, err error) {
	var c challenge
	if len(raw) > maxMessage || json.Unmarshal(raw, &c) != nil || len(c.Credential) < 2 || len(c.Secret) < 2 {
		return nil, fmt.Errorf("%w: the member's response is not a valid TPM challenge. This is probably a bug in "+
			"Countersign", identity.ErrInvalid)
	}
	err = p.use(func(rw io.ReadWriter) error {
		secret, err := p.ek.activate(rw, ak, c)
		if err != nil {
			return err
		}
		defer clear(secret)
		response = proof(secret, publicKey)
		return nil
	})
	return response, err
}

// describeEK puts the endorsement key and its certificates into the evidence.
func (p *Prover) describeEK(rw io.ReadWriter, e *evidence) (err error) {
	if p.ek == nil {
		if p.ek, err = readEndorsement(rw); err != nil {
			return err
		}
	}
	if p.ek.certificate != nil {
		e.Certificate, e.Intermediates = p.ek.certificate.Raw, p.ek.intermediates
	}
	e.EK, err = x509.MarshalPKIXPublicKey(p.ek.public)
	return err
}

// use opens the TPM for the duration of f.
func (p *Prover) use(f func(io.ReadWriter) error) error {
	device, err := tpmutil.OpenTPM(p.Device)
	if err != nil {
		advice := "Use the path of a TPM 2.0 device, such as /dev/tpmrm0"
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, fs.ErrNotExist) {
			advice += ", and give this process permission to open it (see docs/previews/instances-and-tpms.md)"
		}
		return fmt.Errorf("%w: cannot open the TPM %s (%v). %s", identity.ErrInvalid, p.Device, err, advice)
	}
	defer device.Close()
	if err := f(device); err != nil {
		return fmt.Errorf("%w: using the TPM %s: %v", identity.ErrUnavailable, p.Device, err)
	}
	return nil
}
