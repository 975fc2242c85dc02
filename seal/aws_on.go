//go:build aws

package seal

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	wrapping "github.com/hashicorp/go-kms-wrapping/v2"
	"github.com/hashicorp/go-kms-wrapping/wrappers/awskms/v2"
)

// openAWS takes KEY?region=R&endpoint=E: a key's ID, ARN or alias/NAME.
func openAWS(ctx context.Context, rest string) (KEK, error) {
	key, config, err := splitURI(rest, "region", "endpoint")
	if err != nil {
		return nil, fmt.Errorf("awskms:%s: %w: want awskms:KEY?region=R", rest, err)
	}
	config["kms_key_id"] = key
	return openCloud(ctx, "awskms:"+rest, awskms.NewWrapper(), awsDenied, awsBusy, config,
		wrapping.WithDisallowEnvVars(true))
}

func awsDenied(err error) bool {
	var e interface{ Code() string } // awserr.Error
	return errors.As(err, &e) && e.Code() == "AccessDeniedException"
}

func awsBusy(err error) bool {
	var status interface{ StatusCode() int } // awserr.RequestFailure
	if errors.As(err, &status) && (status.StatusCode() >= 500 || status.StatusCode() == http.StatusTooManyRequests) {
		return true
	}
	var e interface{ Code() string }
	if !errors.As(err, &e) {
		return false
	}
	switch e.Code() {
	case "RequestError", "ThrottlingException", "DependencyTimeoutException", "KMSInternalException",
		"NoCredentialProviders": // a machine that has just started does not reach its metadata yet
		return true
	}
	return false
}
