//go:build azure

package seal

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/hashicorp/go-kms-wrapping/wrappers/azurekeyvault/v2"
)

// openAzure takes VAULT/KEY?environment=AzurePublicCloud.
func openAzure(ctx context.Context, rest string) (KEK, error) {
	name, config, err := splitURI(rest, "environment")
	vault, key, ok := strings.Cut(name, "/")
	if err != nil || !ok || vault == "" || key == "" || strings.Contains(key, "/") {
		return nil, fmt.Errorf("azurekeyvault:%s: expected azurekeyvault:VAULT/KEY", rest)
	}
	// These variables would override the URI. The wrapper still needs the other variables, which hold the credentials.
	for _, env := range []string{
		azurekeyvault.EnvAzureKeyVaultWrapperVaultName, azurekeyvault.EnvVaultAzureKeyVaultVaultName,
		azurekeyvault.EnvAzureKeyVaultWrapperKeyName, azurekeyvault.EnvVaultAzureKeyVaultKeyName,
	} {
		if os.Getenv(env) != "" {
			return nil, fmt.Errorf("azurekeyvault:%s: the environment variable %s would override the key in this "+
				"URI. Unset the variable",
				rest, env)
		}
	}
	config["vault_name"], config["key_name"] = vault, key
	return openCloud(ctx, "azurekeyvault:"+rest, azurekeyvault.NewWrapper(), azureDenied, azureBusy, config)
}

func azureDenied(err error) bool {
	var e *azcore.ResponseError
	return errors.As(err, &e) && e.StatusCode == http.StatusForbidden
}

// azureBusy includes every failure to get a token. The metadata service has outages, and refuses an identity for some
// minutes after it was assigned.
func azureBusy(err error) bool {
	_, failed := errors.AsType[*azidentity.AuthenticationFailedError](err)
	noSource := reflect.New(reflect.TypeOf(azidentity.NewCredentialUnavailableError(""))) // the type is not exported
	if failed || errors.As(err, noSource.Interface()) {
		return true
	}
	var e *azcore.ResponseError
	return errors.As(err, &e) &&
		(e.StatusCode >= 500 || e.StatusCode == http.StatusTooManyRequests || e.StatusCode == http.StatusRequestTimeout)
}
