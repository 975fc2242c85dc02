//go:build azure

package cloudauth

import (
	"errors"
	"net/http"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"

	_ "countersign.io/countersign/internal/keys/cloudguard" // keeps tests away from the real clouds
)

// azureRejected needs the SDK's types, because they have no method that gives the status.
func azureRejected(err error) bool {
	if login, ok := errors.AsType[*azidentity.AuthenticationFailedError](err); ok {
		return quotesOAuthRejection(login)
	}
	answer, ok := errors.AsType[*azcore.ResponseError](err)
	return ok && answer.StatusCode == http.StatusUnauthorized
}
