//go:build aws

package seal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	wrapping "github.com/hashicorp/go-kms-wrapping/v2"
)

const (
	// awsEnvelope is the number by which go-kms-wrapping's awskms knows its envelope format.
	awsEnvelope = 1
	// awsRegionTime limits the question for the machine's region, which nobody answers outside EC2.
	awsRegionTime = 3 * time.Second
)

var errAWSCredentials = errors.New("getting credentials")

// awsKMS writes the format of go-kms-wrapping's awskms. It replaces that wrapper, which has its own search for
// credentials: that skips ~/.aws/config, and takes the node's role when the pod's fails.
type awsKMS struct {
	key, region, endpoint string
	client                *kms.Client
}

// openAWS takes KEY?region=R&endpoint=E: a key's ID, ARN or alias/NAME.
func openAWS(ctx context.Context, rest string) (KEK, error) {
	key, attrs, err := splitURI(rest, "region", "endpoint")
	if err != nil {
		return nil, fmt.Errorf("awskms:%s: %w. Use the form awskms:KEY?region=R", rest, err)
	}
	w := &awsKMS{key: key, region: attrs["region"], endpoint: attrs["endpoint"]}
	if w.endpoint != "" && !strings.Contains(w.endpoint, "://") {
		w.endpoint = "https://" + w.endpoint
	}
	return openCloud(ctx, "awskms:"+rest, w, awsDenied, awsBusy, nil)
}

// SetConfig finds the region and the source of credentials, and asks KMS about the key.
func (w *awsKMS) SetConfig(ctx context.Context, _ ...wrapping.Option) (*wrapping.WrapperConfig, error) {
	cfg, err := config.LoadDefaultConfig(ctx, config.WithRegion(w.region))
	if err == nil && cfg.Region == "" { // load it again, because the clients that get credentials need the region too
		cfg, err = config.LoadDefaultConfig(ctx, config.WithRegion(machineRegion(ctx, cfg)))
	}
	if err != nil {
		return nil, fmt.Errorf("reading AWS's configuration: %w", err)
	}
	w.client = kms.NewFromConfig(cfg, func(o *kms.Options) {
		if w.endpoint != "" {
			o.BaseEndpoint = &w.endpoint
		}
		o.Credentials = aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			c, err := cfg.Credentials.Retrieve(ctx)
			if err != nil {
				err = fmt.Errorf("%w: %w", errAWSCredentials, err)
			}
			return c, err
		})
	})
	_, err = w.client.DescribeKey(ctx, &kms.DescribeKeyInput{KeyId: &w.key})
	return nil, err
}

// machineRegion returns the region of an EC2 instance, and elsewhere AWS's default.
func machineRegion(ctx context.Context, cfg aws.Config) string {
	const fallback = "us-east-1"
	ctx, cancel := context.WithTimeout(ctx, awsRegionTime)
	defer cancel()
	out, err := imds.NewFromConfig(cfg).GetRegion(ctx, nil)
	if err != nil {
		return fallback
	}
	return cmp.Or(out.Region, fallback)
}

// Encrypt has KMS encrypt the key of a new envelope.
func (w *awsKMS) Encrypt(ctx context.Context, plaintext []byte, o ...wrapping.Option) (*wrapping.BlobInfo, error) {
	envelope, err := wrapping.EnvelopeEncrypt(plaintext, o...)
	if err != nil {
		return nil, err
	}
	defer clear(envelope.Key)
	out, err := w.client.Encrypt(ctx, &kms.EncryptInput{KeyId: &w.key, Plaintext: envelope.Key})
	if err != nil {
		return nil, err
	}
	return &wrapping.BlobInfo{Ciphertext: envelope.Ciphertext, Iv: envelope.Iv, KeyInfo: &wrapping.KeyInfo{
		Mechanism: awsEnvelope, KeyId: aws.ToString(out.KeyId), WrappedKey: out.CiphertextBlob,
	}}, nil
}

// Decrypt names no key. KMS finds it in the ciphertext, which therefore still opens after an alias has moved.
func (w *awsKMS) Decrypt(ctx context.Context, in *wrapping.BlobInfo, o ...wrapping.Option) ([]byte, error) {
	if in.KeyInfo.Mechanism != awsEnvelope {
		return nil, errors.New("cannot decrypt with AWS KMS, because the encrypted key names an unsupported " +
			"encryption method. Its file may be damaged")
	}
	out, err := w.client.Decrypt(ctx, &kms.DecryptInput{CiphertextBlob: in.KeyInfo.WrappedKey})
	if err != nil {
		return nil, err
	}
	defer clear(out.Plaintext)
	return wrapping.EnvelopeDecrypt(&wrapping.EnvelopeInfo{Key: out.Plaintext, Iv: in.Iv, Ciphertext: in.Ciphertext},
		o...)
}

// awsCode returns the error code of an answer, or "".
func awsCode(err error) string {
	var e interface{ ErrorCode() string } // smithy.APIError
	if !errors.As(err, &e) {
		return ""
	}
	return e.ErrorCode()
}

func awsDenied(err error) bool {
	return awsCode(err) == "AccessDeniedException" && !errors.Is(err, errAWSCredentials)
}

// awsBusy includes every failure to get credentials: a new machine or role does not have them at once.
func awsBusy(err error) bool {
	var answer interface{ HTTPStatusCode() int }
	if errors.As(err, &answer) &&
		(answer.HTTPStatusCode() >= 500 || answer.HTTPStatusCode() == http.StatusTooManyRequests) {
		return true
	}
	switch awsCode(err) {
	case "ThrottlingException", "DependencyTimeoutException", "KMSInternalException":
		return true
	}
	return errors.Is(err, errAWSCredentials)
}
