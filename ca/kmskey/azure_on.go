//go:build azure

package kmskey

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/asn1"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/cloud"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/runtime"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/security/keyvault/azkeys"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
)

// azureTime bounds one signature.
const azureTime = 15 * time.Second

// azureKey is one version of a key, and signs with that one.
type azureKey struct {
	client *azkeys.Client
	ref    azureRef
	pub    *ecdsa.PublicKey
}

func openAzure(ctx context.Context, ref azureRef, public crypto.PublicKey) (*Key, error) {
	client, err := azureClient(ref)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	return openAzureBy(ctx, client, ref, public)
}

// azureClient returns a client for the vault. It uses the credentials in the URI, or else Azure's default credential
// chain.
func azureClient(ref azureRef) (*azkeys.Client, error) {
	conf, suffix := cloud.AzurePublic, "vault.azure.net"
	switch strings.ToUpper(ref.environment) {
	case "", "PUBLIC", "AZURECLOUD", "AZUREPUBLICCLOUD":
	case "USGOV", "AZUREUSGOVERNMENT", "AZUREUSGOVERNMENTCLOUD":
		conf, suffix = cloud.AzureGovernment, "vault.usgovcloudapi.net"
	case "CHINA", "AZURECHINACLOUD":
		conf, suffix = cloud.AzureChina, "vault.azure.cn"
	default:
		return nil, fmt.Errorf("unknown Azure environment %q. Use public, usgov or china", ref.environment)
	}
	if host := ref.uri.Get("aad-endpoint"); host != "" {
		conf.ActiveDirectoryAuthorityHost = host
	}
	options := azcore.ClientOptions{Cloud: conf}
	tenant, id, secret := ref.uri.Get("tenant-id"), ref.uri.Get("client-id"), ref.uri.Get("client-secret")
	var who azcore.TokenCredential
	var err error
	if tenant != "" && id != "" && secret != "" {
		who, err = azidentity.NewClientSecretCredential(tenant, id, secret,
			&azidentity.ClientSecretCredentialOptions{ClientOptions: options})
	} else {
		if os.Getenv("AZURE_CLIENT_CERTIFICATE_PATH") != "" {
			if err := fips.Refuse("a login by AZURE_CLIENT_CERTIFICATE_PATH, which uses SHA-1"); err != nil {
				return nil, err
			}
		}
		who, err = azidentity.NewDefaultAzureCredential(&azidentity.DefaultAzureCredentialOptions{
			ClientOptions: options, TenantID: tenant,
		})
	}
	if err != nil {
		return nil, err
	}
	return azkeys.NewClient("https://"+ref.vault+"."+suffix+"/", who, &azkeys.ClientOptions{ClientOptions: options})
}

// openAzureBy tries the newest version first. That is nearly always the right one, and permission to read keys does not
// include listing versions.
func openAzureBy(ctx context.Context, client *azkeys.Client, ref azureRef, public crypto.PublicKey) (*Key, error) {
	newest, err := getAzure(ctx, client, ref)
	if ref.version != "" || public == nil || err == nil && newest.pub.Equal(public) {
		if err != nil {
			return nil, err
		}
		return &Key{newest, newest.ref.String()}, nil
	}
	looked := 0
	for pager := client.NewListKeyPropertiesVersionsPager(ref.name, nil); pager.More(); {
		page, err := pager.NextPage(ctx)
		if err != nil {
			return nil, fmt.Errorf("the newest version of the Azure key does not match the authority's public key, "+
				"and the older versions cannot be listed (%w). Give the member permission to list keys, or put the "+
				"version in the URI", azureError(err))
		}
		for _, p := range page.Value {
			if p == nil || p.KID == nil {
				continue
			}
			looked++
			ref.version = p.KID.Version()
			if k, err := getAzure(ctx, client, ref); err == nil && k.pub.Equal(public) {
				return &Key{k, k.ref.String()}, nil
			} else if ctx.Err() != nil {
				return nil, fmt.Errorf("%w: listing the key's versions: %w", identity.ErrUnavailable, ctx.Err())
			}
		}
	}
	return nil, fmt.Errorf(
		"%w: no readable version of the Azure key matches the authority's public key (%d checked). Restore or enable "+
			"the right version in Azure Key Vault",
		identity.ErrNotFound, looked)
}

// getAzure reads the public key of a version, or of the newest version if ref names none.
func getAzure(ctx context.Context, client *azkeys.Client, ref azureRef) (*azureKey, error) {
	res, err := client.GetKey(ctx, ref.name, ref.version, nil)
	if err != nil {
		return nil, azureError(err)
	}
	k := res.Key
	if k == nil || k.KID == nil || k.KID.Version() == "" {
		return nil, fmt.Errorf("%w: Azure Key Vault did not return the key's version", identity.ErrUnavailable)
	}
	if k.Crv == nil || *k.Crv != azkeys.CurveNameP256 || len(k.X) != 32 || len(k.Y) != 32 {
		return nil, fmt.Errorf("%w: the Azure Key Vault key is not an ECDSA key on P-256", identity.ErrInvalid)
	}
	pub, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), append(append([]byte{4}, k.X...), k.Y...))
	if err != nil {
		return nil, fmt.Errorf("%w: parsing the public key: %v", identity.ErrInvalid, err)
	}
	ref.version = k.KID.Version()
	return &azureKey{client, ref, pub}, nil
}

// azureError condenses the SDK's multi-line error to one line.
func azureError(err error) error {
	var e *azcore.ResponseError
	if !errors.As(err, &e) {
		return fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	kind := identity.ErrUnavailable
	if e.StatusCode == http.StatusNotFound {
		kind = identity.ErrNotFound
	}
	var said struct{ Error struct{ Message string } }
	if e.RawResponse != nil {
		body, _ := runtime.Payload(e.RawResponse)
		_ = json.Unmarshal(body, &said) // the status and the code remain
	}
	return fmt.Errorf("%w: Azure Key Vault answered with HTTP status %d (%s), %.400q. Check the key and the member's "+
		"permissions",
		kind, e.StatusCode, e.ErrorCode, said.Error.Message)
}

// Public returns an *ecdsa.PublicKey.
func (k *azureKey) Public() crypto.PublicKey { return k.pub }

// Sign signs a SHA-256 digest in the vault.
func (k *azureKey) Sign(_ io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if opts == nil || opts.HashFunc() != crypto.SHA256 || len(digest) != crypto.SHA256.Size() {
		return nil, errors.New("signing in Azure Key Vault requires a SHA-256 digest. This is a bug in the calling " +
			"program")
	}
	ctx, cancel := context.WithTimeout(context.Background(), azureTime)
	defer cancel()
	es256 := azkeys.SignatureAlgorithmES256
	res, err := k.client.Sign(ctx, k.ref.name, k.ref.version,
		azkeys.SignParameters{Algorithm: &es256, Value: digest}, nil)
	if err != nil {
		return nil, fmt.Errorf("signing with %s: %w", k.ref, azureError(err))
	}
	if len(res.Result) != 64 {
		return nil, fmt.Errorf("signing with %s returned a signature of %d bytes, expected 64", k.ref, len(res.Result))
	}
	return asn1.Marshal(struct{ R, S *big.Int }{
		new(big.Int).SetBytes(res.Result[:32]), new(big.Int).SetBytes(res.Result[32:]),
	})
}
