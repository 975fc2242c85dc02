//go:build gcp

package kmskey

import (
	"context"
	"crypto"
	"fmt"
	"io"
	"strings"

	kmsapi "go.step.sm/crypto/kms/apiv1"
	"go.step.sm/crypto/kms/cloudkms"

	"countersign.io/countersign/identity"
)

// gcpSigner connects for each signature, as the signer of a PKCS#11 token does. Google's client keeps its connection
// until it is closed, and nothing closes a signer. An authority's key signs rarely.
type gcpSigner struct {
	version string // the name of one version of a key, whose public key never changes
	connect func(context.Context) (kmsapi.KeyManager, error)
	public  crypto.PublicKey
}

func openGCP(ctx context.Context, uri string) (crypto.Signer, error) {
	return newGCPSigner(ctx, uri, func(ctx context.Context) (kmsapi.KeyManager, error) {
		return cloudkms.New(ctx, kmsapi.Options{URI: "cloudkms:"})
	})
}

func newGCPSigner(ctx context.Context, uri string,
	connect func(context.Context) (kmsapi.KeyManager, error)) (crypto.Signer, error) {
	s := &gcpSigner{version: strings.TrimPrefix(uri, "cloudkms:"), connect: connect}
	err := s.withKey(ctx, func(key crypto.Signer) error {
		s.public = key.Public()
		return nil
	})
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *gcpSigner) Public() crypto.PublicKey { return s.public }

// Sign relies on the library's deadline for each request.
func (s *gcpSigner) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) (signature []byte, err error) {
	err = s.withKey(context.Background(), func(key crypto.Signer) error {
		signature, err = key.Sign(random, digest, opts)
		return err
	})
	return signature, err
}

func (s *gcpSigner) withKey(ctx context.Context, use func(crypto.Signer) error) error {
	km, err := s.connect(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	defer km.Close()

	key, err := signerOf(s.version, km, nil)
	if err != nil {
		return err
	}
	return use(key)
}
