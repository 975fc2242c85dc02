//go:build gcp

package seal

import (
	"context"
	"errors"
	"fmt"
	"strings"

	kms "cloud.google.com/go/kms/apiv1"
	"cloud.google.com/go/kms/apiv1/kmspb"
	wrapping "github.com/hashicorp/go-kms-wrapping/v2"
	"github.com/hashicorp/go-kms-wrapping/wrappers/gcpckms/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// openGCP takes projects/P/locations/L/keyRings/R/cryptoKeys/K?credentials=/path.
func openGCP(ctx context.Context, rest string) (KEK, error) {
	key, config, err := splitURI(rest, "credentials")
	p := strings.Split(key, "/")
	if err != nil || len(p) != 8 || p[0] != "projects" || p[2] != "locations" || p[4] != "keyRings" ||
		p[6] != "cryptoKeys" {
		return nil, fmt.Errorf("gcpkms:%s: expected gcpkms:projects/P/locations/L/keyRings/R/cryptoKeys/K", rest)
	}
	config["project"], config["region"], config["key_ring"], config["crypto_key"] = p[1], p[3], p[5], p[7]
	return openCloud(ctx, "gcpkms:"+rest, gcpWrapper{gcpckms.NewWrapper(), key}, gcpDenied, gcpBusy, config,
		wrapping.WithDisallowEnvVars(true))
}

// gcpWrapper checks the key itself. The library's check keeps only the text of an error, so an outage would look like a
// wrong name.
type gcpWrapper struct {
	*gcpckms.Wrapper
	key string
}

func (w gcpWrapper) SetConfig(ctx context.Context, options ...wrapping.Option) (*wrapping.WrapperConfig, error) {
	config, err := w.Wrapper.SetConfig(ctx, append(options, gcpckms.WithKeyNotRequired(true))...)
	if err != nil {
		return nil, err
	}
	if err := checkGCPKey(ctx, w.Client(), w.key); err != nil {
		_ = w.Close() // the next attempt makes another
		return nil, err
	}
	return config, nil
}

func (w gcpWrapper) Close() error { return w.Client().Close() }

func checkGCPKey(ctx context.Context, client *kms.KeyManagementClient, key string) error {
	if _, err := client.GetCryptoKey(ctx, &kmspb.GetCryptoKeyRequest{Name: key}); err != nil {
		return fmt.Errorf("looking up the key: %w", err)
	}
	granted, err := client.ResourceIAM(key).TestPermissions(ctx,
		[]string{"cloudkms.cryptoKeyVersions.useToEncrypt", "cloudkms.cryptoKeyVersions.useToDecrypt"})
	if err != nil {
		return fmt.Errorf("checking the permissions on the key: %w", err)
	}
	if len(granted) == 0 {
		return errors.New("the member lacks roles/cloudkms.cryptoKeyEncrypterDecrypter")
	}
	return nil
}

func gcpDenied(err error) bool { return status.Code(err) == codes.PermissionDenied }

// gcpBusy includes a failure to get credentials: a new machine or pod does not reach its metadata server at once.
func gcpBusy(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Internal, codes.Aborted,
		codes.Canceled, codes.Unauthenticated:
		return true
	}
	return strings.Contains(err.Error(), "could not find default credentials") // it has no type
}
