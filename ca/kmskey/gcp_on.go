//go:build gcp

package kmskey

import (
	"context"
	"crypto"
	"io"
	"runtime"
	"strings"

	kmsapi "go.step.sm/crypto/kms/apiv1"
	"go.step.sm/crypto/kms/cloudkms"
)

func openGCP(ctx context.Context, uri string) (crypto.Signer, error) {
	km, err := cloudkms.New(ctx, kmsapi.Options{URI: "cloudkms:"})
	signer, err := signerOf(strings.TrimPrefix(uri, "cloudkms:"), km, err)
	if err != nil {
		if km != nil {
			_ = km.Close() // the next attempt makes another
		}
		return nil, err
	}

	s := &gcpSigner{signer}
	runtime.AddCleanup(s, func(km *cloudkms.CloudKMS) { _ = km.Close() }, km)
	return s, nil
}

// gcpSigner has its gRPC connection closed once nothing refers to it, as an os.File does. Probes open a failing key
// again and again, and cannot close the previous one, because an authority may share it.
type gcpSigner struct{ crypto.Signer }

func (s *gcpSigner) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	defer runtime.KeepAlive(s)
	return s.Signer.Sign(random, digest, opts)
}
