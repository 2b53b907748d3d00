"""Address templates of go-sockaddr, such as `{{ GetPrivateIP }}`."""
