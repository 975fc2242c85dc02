//go:build aws

package kmskey

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"strings"

	kmsapi "go.step.sm/crypto/kms/apiv1"
	"go.step.sm/crypto/kms/awskms"
	kmsuri "go.step.sm/crypto/kms/uri"

	"countersign.io/countersign/identity"
)

func openAWS(ctx context.Context, uri string) (crypto.Signer, error) {
	exact, err := keepAliasCase(uri)
	if err != nil {
		return nil, err
	}
	km, err := awskms.New(ctx, kmsapi.Options{URI: uri})
	s, err := signerOf(exact, km, err)
	var answer interface{ ErrorCode() string }
	if !errors.As(err, &answer) {
		return s, err
	}
	// Earlier releases asked for the alias in lower case, so a configuration may rely on that.
	if exact != uri && answer.ErrorCode() == "NotFoundException" {
		if s, lowerErr := signerOf(uri, km, nil); lowerErr == nil {
			return s, nil
		}
	}
	if strings.HasPrefix(answer.ErrorCode(), "AccessDenied") {
		return nil, fmt.Errorf("%w (the member's role needs kms:GetPublicKey and kms:Sign on the key)", err)
	}
	return nil, err
}

// keepAliasCase returns a URI for the same key that survives being put into lower case. The library does that to the
// whole URI before it decodes it, and AWS tells alias/Root from alias/root.
func keepAliasCase(s string) (string, error) {
	u, err := kmsuri.ParseWithScheme("awskms", s)
	if err != nil {
		return "", fmt.Errorf("%w: want awskms:key-id=K;region=R", identity.ErrInvalid)
	}
	id := u.Get("key-id")
	if !strings.Contains(id, "alias/") || id == strings.ToLower(id) {
		return s, nil
	}
	out := []byte("awskms:key-id=")
	for _, b := range []byte(id) {
		out = fmt.Appendf(out, "%%%02x", b)
	}
	return string(out), nil
}
