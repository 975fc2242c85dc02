//go:build !aws

package kmskey

import (
	"context"
	"crypto"
)

func openAWS(context.Context, string, crypto.PublicKey) (crypto.Signer, error) {
	return nil, untagged("awskms", "aws")
}
