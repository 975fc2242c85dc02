//go:build !azure

package cloudauth

func azureRejected(error) bool { return false }
