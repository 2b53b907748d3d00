"""Tests of address templates with several interfaces. The results are those of go-sockaddr, except as `differences.md` says."""

import pytest

from discovery.config.address_templates.expand import TemplateError, expand
from discovery.config.address_templates.interfaces import InterfaceAddress

from .helpers import LOOPBACK, interface

MACHINE = [
    *LOOPBACK,
    interface("d1", "8.8.8.8/24", default=True),
    interface("d1", "172.16.5.5/12", default=True),
    interface("d1", "100.64.3.3/10", default=True),
    interface("d1", "192.0.2.9/24", default=True),
    interface("d1", "2600::7/64", default=True),
    interface("d1", "fe80::1/64", default=True),
    interface("d0", "10.1.2.3/24"),
    interface("d0", "192.168.7.7/16"),
    interface("d0", "fd00::5/64"),
    interface("d2", "10.9.9.9/24", up=False),
]


def expand_template(text: str, interfaces: list[InterfaceAddress] = MACHINE) -> str:
    return expand(text, lambda: interfaces)


@pytest.mark.parametrize(
    ("template", "found"),
    [
        ("GetPrivateIP", "100.64.3.3"),
        ("GetPublicIP", "8.8.8.8"),
        ("GetPrivateIPs", "100.64.3.3 172.16.5.5 192.168.7.7 10.1.2.3 10.9.9.9 fd00::5"),
        ("GetPublicIPs", "8.8.8.8 2600::7"),
        ('GetInterfaceIP "d0"', "192.168.7.7"),
        ('GetInterfaceIP "d1"', "100.64.3.3"),
        ("GetInterfaceIP `d0`", "192.168.7.7"),
        ('GetInterfaceIP "lo"', ""),
        ('GetInterfaceIP "d2"', "10.9.9.9"),
        ('GetInterfaceIP "^d[02]"', "192.168.7.7"),
        ('GetInterfaceIP "d[[:digit:]]"', "100.64.3.3"),
        ('GetAllInterfaces | include "network" "192.168.0.0/16|10.0.0.0/8" | attr "address"', "192.168.7.7"),
        ('GetAllInterfaces | include "address" "/12" | attr "string"', "172.16.5.5/12"),
        ('GetAllInterfaces | offset 3 | math "mask" "16" | attr "string"', "172.16.0.0/12"),
        ('GetAllInterfaces | attr "last_usable"', "127.255.255.254"),
        ('GetInterfaceIP "nope"', ""),
        ('GetInterfaceIPs "d0"', "192.168.7.7 10.1.2.3 fd00::5"),
        ('GetInterfaceIPs "lo"', "127.0.0.1 ::1"),
        ('GetAllInterfaces | attr "address"', "127.0.0.1"),
        ('GetAllInterfaces | attr "name"', "lo"),
        ('GetAllInterfaces | attr "network"', "127.0.0.0"),
        ('GetAllInterfaces | attr "size"', "16777216"),
        ('GetDefaultInterfaces | attr "address"', "8.8.8.8"),
        ('GetDefaultInterfaces | join "address" ","', "8.8.8.8,172.16.5.5,100.64.3.3,192.0.2.9,2600::7,fe80::1"),
        ('GetPrivateInterfaces | join "address" " "', "100.64.3.3 172.16.5.5 192.168.7.7 10.1.2.3 fd00::5"),
        ('GetPublicInterfaces | join "address" " "', "8.8.8.8 2600::7"),
        ('GetPrivateInterfaces | include "network" "10.0.0.0/8" | attr "address"', "10.1.2.3"),
        ('GetPrivateInterfaces | exclude "network" "100.64.0.0/10|172.16.0.0/12" | attr "address"', "192.168.7.7"),
        ('GetAllInterfaces | include "name" "^d0$|^lo$" | join "address" " "', "127.0.0.1 ::1 10.1.2.3 192.168.7.7 fd00::5"),
        ('GetAllInterfaces | exclude "name" "^d" | join "address" " "', "127.0.0.1 ::1"),
        ('GetAllInterfaces | include "address" "^10[.]" | join "address" " "', "10.1.2.3 10.9.9.9"),
        ('GetAllInterfaces | include "name" "d0" | include "type" "ipv4" | join "address" " "', "10.1.2.3 192.168.7.7"),
        ('GetAllInterfaces | include "name" "d0" | include "type" "IPv6" | join "address" " "', "fd00::5"),
        (
            'GetAllInterfaces | include "name" "d0" | include "type" "ipv6|ipv4" | join "address" " "',
            "10.1.2.3 192.168.7.7 fd00::5",
        ),
        ('GetAllInterfaces | include "type" "unix" | join "address" " "', ""),
        ('GetAllInterfaces | include "flags" "loopback" | join "address" " "', "127.0.0.1 ::1"),
        ('GetAllInterfaces | include "flags" "loopback|down" | join "address" " "', "127.0.0.1 ::1 10.9.9.9"),
        ('GetAllInterfaces | include "flag" "link-local unicast" | join "address" " "', "fe80::1"),
        ('GetAllInterfaces | exclude "flags" "global unicast" | join "address" " "', "127.0.0.1 ::1 fe80::1"),
        (
            'GetAllInterfaces | include "flags" "forwardable" | exclude "name" "d2" | join "address" " "',
            "8.8.8.8 172.16.5.5 100.64.3.3 2600::7 10.1.2.3 192.168.7.7 fd00::5",
        ),
        ('GetAllInterfaces | include "rfc" "1918" | join "address" " "', "172.16.5.5 10.1.2.3 192.168.7.7 10.9.9.9"),
        ('GetAllInterfaces | include "rfc" "4193" | join "address" " "', "fd00::5"),
        ('GetAllInterfaces | include "rfc" "6598|5737" | join "address" " "', "100.64.3.3 192.0.2.9"),
        ('GetAllInterfaces | exclude "RFC" "6890" | join "address" " "', "8.8.8.8 2600::7"),
        ('GetAllInterfaces | include "size" "24" | join "address" " "', "8.8.8.8 192.0.2.9 10.1.2.3 10.9.9.9"),
        ('GetAllInterfaces | include "size" "8|12" | join "address" " "', "127.0.0.1 172.16.5.5"),
        ('GetAllInterfaces | include "name" "d0" | sort "address" | join "address" " "', "10.1.2.3 192.168.7.7 fd00::5"),
        ('GetAllInterfaces | include "name" "d0" | sort "-address" | join "address" " "', "192.168.7.7 10.1.2.3 fd00::5"),
        ('GetAllInterfaces | include "name" "d0" | sort "type,size" | join "address" " "', "192.168.7.7 10.1.2.3 fd00::5"),
        ('GetAllInterfaces | include "name" "d0" | sort "-size" | join "address" " "', "10.1.2.3 192.168.7.7 fd00::5"),
        ('GetAllInterfaces | sort "name,address" | limit 2 | join "address" " "', "10.1.2.3 192.168.7.7"),
        ('GetAllInterfaces | sort "default,+address" | attr "address"', "8.8.8.8"),
        ('GetAllInterfaces | sort "private" | offset -2 | join "address" " "', "8.8.8.8 2600::7"),
        ('GetAllInterfaces | limit 1 | join "address" " "', "127.0.0.1"),
        ('GetAllInterfaces | limit 0 | attr "address"', ""),
        ('GetAllInterfaces | offset 2 | attr "address"', "8.8.8.8"),
        ('GetAllInterfaces | offset 12 | attr "address"', ""),
        ('GetAllInterfaces | unique "name" | join "name" " "', "lo d1 d0 d2"),
        ('GetAllInterfaces | include "name" "d0" | join "network" " "', "10.1.2.0 192.168.0.0 fd00::"),
        ('GetAllInterfaces | include "name" "d0" | math "address" "+1" | join "address" " "', "10.1.2.4 192.168.7.8 fd00::6"),
        ('GetAllInterfaces | include "name" "d0" | math "network" "+1" | attr "address"', "10.1.2.1"),
        ('GetAllInterfaces | include "name" "d0" | math "network" "-1" | attr "address"', "10.1.2.255"),
    ],
)
def test_template_returns_expected_addresses(template: str, found: str) -> None:
    assert expand_template(f"{{{{ {template} }}}}") == found
    assert expand_template(f"{{{{{template}}}}}") == found


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("10.0.0.1", "10.0.0.1"),
        (" 10.0.0.1\n", "10.0.0.1"),
        ("", ""),
        ('{{ with $a := GetInterfaceIP "no" }}{{ $a }}{{ else }}b{{ end }}', "b"),
        ('{{ with GetPrivateInterfaces }}{{ . | attr "address" }}{{ end }}', "100.64.3.3"),
        ('{{ or (GetInterfaceIP "no") (GetInterfaceIP "d0") (index . 99) }}', "192.168.7.7"),
        ('{{ and 1 "" 2 }}{{ and 1 2 }}{{ "z" | or "" }}', "2z"),
        ('{{ range $i, $e := GetPublicInterfaces }}{{ if $i }},{{ end }}{{ attr "address" $e }}{{ end }}', "8.8.8.8,2600::7"),
        ('{{ range . }}{{ if ne .Name "d0" }}{{ continue }}{{ end }}{{ .SockAddr }}{{ break }}{{ end }}', "10.1.2.3/24"),
        ("{{ if eq 1 2 }}a{{ else if gt (len .) 1 }}b{{ else }}c{{ end }}", "b"),
        ('a {{- /* }} */ -}} {{ $x := "a" -}} {{ if true }}{{ $x = "b" }}{{ end }}{{ $x }}', "ab"),
        ('{{ printf "%s:%d" (index . 2).Name 8301 }}{{ "}}" }}', "d1:8301}}"),
        ('a {{ GetInterfaceIP "d0" }} b', "a 192.168.7.7 b"),
        ('a {{- GetInterfaceIP "d0" }} b', "a192.168.7.7 b"),
        ('a {{ GetInterfaceIP "d0" -}} b', "a 192.168.7.7b"),
        ('{{ GetInterfaceIP "d0" }}:8301 {{ GetPublicIP }}', "192.168.7.7:8301 8.8.8.8"),
        ('[{{\nGetInterfaceIP\t"d0"\n}}]', "[192.168.7.7]"),
        ('{{ GetAllInterfaces | include "name" "d0" | join "address" "|" }}', "10.1.2.3|192.168.7.7|fd00::5"),
    ],
)
def test_templates_are_replaced_within_text(text: str, found: str) -> None:
    assert expand_template(text) == found


@pytest.mark.parametrize(
    ("template", "expected_error"),
    [
        ("", "a template and its parts between | must not be empty"),
        ("GetAllInterfaces | ", "a template and its parts between | must not be empty"),
        ("GetPrivateIp", "unknown function GetPrivateIp; expected one of GetAllInterfaces, "),
        ('env "HOME"', "unknown function env; "),
        ('GetPrivateIP "x"', "GetPrivateIP takes the arguments (), got 1"),
        ("GetInterfaceIP", "GetInterfaceIP takes the arguments (pattern), got 0"),
        ("GetAllInterfaces", 'the result is a list, not an address; append | attr "address"'),
        ("GetPrivateIP | limit 1", "limit expects interfaces as a list, got text"),
        ("GetAllInterfaces | foo", "unknown function foo; expected "),
        ('GetAllInterfaces | limit "x"', "limit expects count as a number, got text"),
        ("GetAllInterfaces | offset 13", "offset 13 exceeds the number of addresses, 12"),
        ('GetAllInterfaces | attr "mtu"', 'unknown attribute "mtu"; expected '),
        ('GetAllInterfaces | unique "mtu"', 'unknown attribute "mtu"; expected '),
        ('GetAllInterfaces | math "address" "1"', 'math "address" cannot use "1"'),
        ('GetAllInterfaces | include "name" "["', '"[" is not a regular expression: '),
        ('GetAllInterfaces | include "network" "foo"', "'foo' does not appear to be an IPv4 or IPv6 network"),
        ('GetAllInterfaces | include "flags" "wet"', 'unknown flag "wet"; expected one of up, '),
        ('GetAllInterfaces | include "color" "red"', 'unknown selector "color"; expected one of name, '),
        ('GetAllInterfaces | include "rfc" "1"', 'unknown RFC "1"; expected one of 919, '),
        ('GetAllInterfaces | sort "color" | attr "address"', 'unknown sort order "color"; expected one of default, '),
        ("if 1", "if is missing its {{end}}"),
        ("end", "unexpected {{end}}"),
        ("$x", "undefined variable $x"),
        ("(1", "the parentheses do not match"),
        ("(index . 0).Color", "an interface has no field Color"),
        ("index . 12", "index 12 is out of range"),
        pytest.param("0x" + "f" * 5000, "invalid syntax at 0xf", id="huge number"),
        pytest.param(f'GetAllInterfaces | math "mask" "{"9" * 5000}"', 'math "mask" cannot use', id="huge mask"),
        pytest.param("(" * 1000, "the template is nested more than 50 levels deep", id="nested"),
    ],
)
def test_invalid_templates_are_refused(template: str, expected_error: str) -> None:
    with pytest.raises(TemplateError) as caught:
        expand_template(f"{{{{ {template} }}}}")
    assert str(caught.value).startswith(expected_error)
