package cloud

import (
	"cmp"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	maxAnswer      = 64 << 10
	maxSessionName = 64
	tries          = 3
	pause          = 400 * time.Millisecond // before the second try, at most
)

var (
	roleARN      = regexp.MustCompile(`^arn:(aws[-a-z]*):iam::\d{12}:role/[!-~]{1,600}$`)
	regionName   = regexp.MustCompile(`^[a-z]+(-[a-z0-9]+)+$`)
	notInSession = regexp.MustCompile(`[^\w+=,.@-]`)
)

// AWSRole says which role to assume, and where. Only ARN is required.
type AWSRole struct {
	ARN         string
	SessionName string        // empty: made from the SPIFFE ID
	Duration    time.Duration // 0: one hour, which is the default of STS
	Region      string        // empty: the global endpoint
	URL         string        // of STS, instead of the region's
}

// AWSCredentials is the output of a credential_process.
type AWSCredentials struct {
	Version         int    `xml:"-"`
	AccessKeyID     string `xml:"AccessKeyId" json:"AccessKeyId"`
	SecretAccessKey string
	SessionToken    string
	Expiration      time.Time
}

// Endpoint checks the role's settings, and returns the URL of STS.
func (r AWSRole) Endpoint() (string, error) {
	bad := func(format string, args ...any) (string, error) {
		return "", fmt.Errorf("%w: "+format, append([]any{identity.ErrInvalid}, args...)...)
	}
	arn := roleARN.FindStringSubmatch(r.ARN)
	switch n := len(r.SessionName); {
	case arn == nil:
		return bad("--role-arn %.100q must have the form arn:aws:iam::ACCOUNT:role/NAME", r.ARN)
	case n == 1 || n > maxSessionName || notInSession.MatchString(r.SessionName):
		return bad("--session-name %.100q must consist of 2 to 64 letters, digits and _ + = , . @ -", r.SessionName)
	case r.Duration != 0 && (r.Duration < 15*time.Minute || r.Duration > 12*time.Hour):
		return bad("--duration %v must be between 15m and 12h", r.Duration)
	case r.URL != "":
		if !identity.IsHTTPS(r.URL) && !isLoopback(r.URL) {
			return bad("the STS URL %q must have the form https://HOST, because the token is sent there",
				identity.RedactURL(r.URL))
		}
		return r.URL, nil
	case r.Region == "" && arn[1] == "aws":
		return "https://sts.amazonaws.com/", nil
	case !regionName.MatchString(r.Region):
		return bad("the AWS region %.100q is empty or invalid. Give --region, such as eu-central-1", r.Region)
	case arn[1] == "aws" || arn[1] == "aws-us-gov":
		return "https://sts." + r.Region + ".amazonaws.com/", nil
	case arn[1] == "aws-cn":
		return "https://sts." + r.Region + ".amazonaws.com.cn/", nil
	case arn[1] == "aws-eusc":
		return "https://sts." + r.Region + ".amazonaws.eu/", nil
	}
	return bad("the STS endpoint of the AWS partition %s is unknown. Give --sts-url", arn[1])
}

func isLoopback(raw string) bool {
	u, err := url.Parse(raw)
	if err != nil || u.Scheme != "http" || u.User != nil {
		return false
	}
	ip, err := netip.ParseAddr(u.Hostname())
	return err == nil && ip.IsLoopback()
}

// errToken is InvalidIdentityToken. AWS's SDK for Go tries again after this refusal too.
var errToken = fmt.Errorf("%w", identity.ErrDenied)

// Assume calls AssumeRoleWithWebIdentity. That call is not signed, so the agent needs no SDK for it. It repeats the
// call after a failure that may pass, as the SDKs do.
func (r AWSRole) Assume(ctx context.Context, t Token) (*AWSCredentials, error) {
	for n := 1; ; n++ {
		c, err := r.assumeOnce(ctx, t)
		passing := errors.Is(err, identity.ErrUnavailable) || errors.Is(err, errToken)
		if !passing || n == tries || !retry.Sleep(ctx, retry.Jitter(time.Duration(n)*pause)) {
			return c, err
		}
	}
}

// assumeOnce follows no redirect, because the request holds the token.
func (r AWSRole) assumeOnce(ctx context.Context, t Token) (*AWSCredentials, error) {
	endpoint, err := r.Endpoint()
	if err != nil {
		return nil, err
	}
	form := url.Values{
		"Action": {"AssumeRoleWithWebIdentity"}, "Version": {"2011-06-15"}, "RoleArn": {r.ARN},
		"RoleSessionName": {cmp.Or(r.SessionName, sessionName(t.subject))}, "WebIdentityToken": {t.Raw},
	}
	if r.Duration != 0 {
		form.Set("DurationSeconds", strconv.Itoa(int(r.Duration.Seconds())))
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint, strings.NewReader(form.Encode()))
	if err != nil {
		return nil, fmt.Errorf("%w: cannot use the STS URL: %v", identity.ErrInvalid, err)
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	shown := identity.RedactURL(endpoint)
	resp, err := (&http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return nil, fmt.Errorf("%w: asking %s: %v", identity.ErrUnavailable, shown, err)
	}
	defer resp.Body.Close()
	var answer struct {
		Credentials AWSCredentials `xml:"AssumeRoleWithWebIdentityResult>Credentials"`
		Error       struct{ Code, Message string }
	}
	err = xml.NewDecoder(io.LimitReader(resp.Body, maxAnswer)).Decode(&answer)
	c := &answer.Credentials
	switch {
	case err == nil && answer.Error.Code != "":
		said := strings.ReplaceAll(answer.Error.Code+": "+answer.Error.Message, t.Raw, "(the token)")
		advice, kind := r.explain(answer.Error.Code, resp.StatusCode, t)
		return nil, fmt.Errorf("%w: %s answers %.400s%s", kind, shown, identity.Printable(said), advice)
	case err != nil || resp.StatusCode != http.StatusOK || c.AccessKeyID == "" || c.SecretAccessKey == "" ||
		c.SessionToken == "" || c.Expiration.IsZero(): // an SDK would keep credentials without an expiry for ever
		return nil, fmt.Errorf("%w: cannot get AWS credentials. %s returned HTTP status %d without credentials in "+
			"the body. Check that the URL is an STS endpoint",
			identity.ErrUnavailable, shown, resp.StatusCode)
	}
	c.Version, c.Expiration = 1, c.Expiration.UTC().Truncate(time.Second)
	return c, nil
}

// explain returns the advice and the sentinel for an error of STS.
func (r AWSRole) explain(code string, status int, t Token) (advice string, kind error) {
	switch {
	case code == "AccessDenied":
		return "; check that " + r.ARN + " exists, and that its trust policy allows the subject " + t.subject,
			identity.ErrDenied
	case code == "InvalidIdentityToken":
		return "; check that IAM has an OIDC provider with this issuer and audience, and that the issuer's discovery " +
			"document and JWKS are public", errToken
	case code == "ValidationError" && r.Duration > time.Hour:
		return "; check that --duration is within the role's maximum session duration", identity.ErrDenied
	case code == "RegionDisabledException":
		return "; activate STS in that region in the account's settings, or give another --region", identity.ErrDenied
	case code == "ExpiredTokenException":
		return "; check the clocks of this machine and of the members", identity.ErrDenied
	case code == "IDPCommunicationError":
		return "; check that AWS can reach the issuer's discovery document and JWKS", identity.ErrUnavailable
	// The SDKs' DefaultThrottleErrorCodes, as far as STS sends them.
	case strings.HasPrefix(code, "Throttl"), code == "RequestLimitExceeded", status == http.StatusTooManyRequests,
		status >= http.StatusInternalServerError:
		return "; try again later", identity.ErrUnavailable
	}
	return "", identity.ErrDenied
}

// sessionName is what CloudTrail shows. It keeps the end of a long ID, which says the most. The caller chooses this
// name, so no policy should rely on it.
func sessionName(id string) string {
	name := notInSession.ReplaceAllString(strings.TrimPrefix(id, "spiffe://"), ".")
	return name[max(0, len(name)-maxSessionName):]
}
