// Package cloudauth tells the probes when a cloud has rejected a credential, and which files may hold a new one.
package cloudauth

import (
	"cmp"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Rejected reports whether a cloud or its token service has rejected the credential itself. A missing permission does
// not count, and neither does a token service that cannot be reached.
func Rejected(err error) bool { return awsRejected(err) || googleRejected(err) || azureRejected(err) }

func awsRejected(err error) bool {
	var answer interface{ ErrorCode() string }
	if !errors.As(err, &answer) {
		return false
	}

	// Only the text tells a wrong clock from a wrong key. The same credential works once the clock is right.
	text := err.Error()
	if strings.Contains(text, "Signature expired") || strings.Contains(text, "Signature not yet current") {
		return false
	}

	switch strings.TrimSuffix(answer.ErrorCode(), "Exception") {
	case "UnrecognizedClient", "InvalidClientTokenId", "InvalidSignature", "SignatureDoesNotMatch", "ExpiredToken",
		"InvalidIdentityToken", "IDPRejectedClaim":
		return true
	}
	return false
}

func googleRejected(err error) bool {
	if status.Code(err) != codes.Unauthenticated {
		return false
	}
	// gRPC gives this code to every failure to get a token, and keeps only the text of the cause.
	return !strings.Contains(err.Error(), "per-RPC creds failed") || quotesOAuthRejection(err)
}

// quotesOAuthRejection looks for the error codes of RFC 6749, section 5.2, that concern the credential.
func quotesOAuthRejection(err error) bool {
	text := err.Error()
	return strings.Contains(text, "invalid_grant") || strings.Contains(text, "invalid_client") ||
		strings.Contains(text, "unauthorized_client")
}

// Files returns the paths at which the SDK looks for the credentials of a key. Some may be empty or missing. It returns
// nil for a key that is not in a cloud.
func Files(uri string) []string {
	home, _ := os.UserHomeDir()
	switch scheme, rest, _ := strings.Cut(uri, ":"); scheme {
	case "awskms":
		return []string{
			attribute(rest, "credentials-file"),
			os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE"), os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
			cmp.Or(os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), filepath.Join(home, ".aws/credentials")),
			cmp.Or(os.Getenv("AWS_CONFIG_FILE"), filepath.Join(home, ".aws/config")),
		}
	case "gcpkms", "cloudkms":
		return []string{GoogleFile(attribute(rest, "credentials"))}
	case "azurekeyvault", "azurekms":
		return []string{os.Getenv("AZURE_FEDERATED_TOKEN_FILE"), os.Getenv("AZURE_CLIENT_CERTIFICATE_PATH")}
	}
	return nil
}

// GoogleFile returns the configured path, or else that of Google's default credentials.
func GoogleFile(configured string) string {
	home, _ := os.UserHomeDir()
	return cmp.Or(configured, os.Getenv("GOOGLE_APPLICATION_CREDENTIALS"),
		filepath.Join(home, ".config/gcloud/application_default_credentials.json"))
}

func attribute(attributes, name string) string {
	values, _ := url.ParseQuery(strings.NewReplacer(";", "&", "?", "&").Replace(attributes))
	return values.Get(name)
}
