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

// openAWS opens a key. public is the key that the caller expects, or nil.
func openAWS(ctx context.Context, uri string, public crypto.PublicKey) (crypto.Signer, error) {
	exact, err := keepAliasCase(uri)
	if err != nil {
		return nil, err
	}
	km, err := awskms.New(ctx, kmsapi.Options{URI: uri})
	s, err := signerOf(exact, km, err)
	code := ""
	if answer := interface{ ErrorCode() string }(nil); errors.As(err, &answer) {
		code = answer.ErrorCode()
	}
	expected := func(s crypto.Signer) bool {
		key, ok := public.(interface{ Equal(crypto.PublicKey) bool })
		return ok && key.Equal(s.Public())
	}
	// Earlier releases asked for the alias in lower case, so a key that is in use may be there.
	absent := code == "NotFoundException"
	if exact != uri && (absent || public != nil && (code != "" || err == nil && !expected(s))) {
		if lower, lowerErr := signerOf(uri, km, nil); lowerErr == nil && (absent || expected(lower)) {
			return lower, nil
		}
	}
	if strings.HasPrefix(code, "AccessDenied") {
		return nil, fmt.Errorf("%w (the member's role needs kms:GetPublicKey and kms:Sign on the key)", err)
	}
	return s, err
}

// keepAliasCase returns a URI for the same key that survives being put into lower case. The library does that to the
// whole URI before it decodes it, and AWS tells alias/Root from alias/root.
func keepAliasCase(s string) (string, error) {
	u, err := kmsuri.ParseWithScheme("awskms", s)
	if err != nil {
		return "", fmt.Errorf("%w: the key URI must have the form awskms:key-id=K;region=R", identity.ErrInvalid)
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
