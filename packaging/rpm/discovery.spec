# build-package prepares the files and defines the missing macros.

# The files must equal those of the Linux archive: no stripping, no compilation, and no links for debuggers.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w1.gzdio
%global _buildhost localhost

Name: discovery
Version: %{agent_version}
Release: 1
Summary: %{agent_summary}
License: Apache-2.0
# The bundled libraries are private. Other packages must not find them, and the system need not have them.
AutoReqProv: no
Requires: glibc >= %{glibc_version}
Requires(post): coreutils, shadow-utils
Recommends: ca-certificates

%description
%include %{_topdir}/description

%install
cp -a --link %{_topdir}/files/. %{buildroot}

# The directories for configuration and data are not listed, because each upgrade would reset their owners and modes.
%files
%defattr(-,root,root,-)
%config(noreplace) /etc/discovery/00-defaults.hcl
/usr/bin/discovery
/usr/lib/discovery
/usr/lib/systemd/system/discovery.service
/usr/share/bash-completion/completions/discovery
/usr/share/fish/vendor_completions.d/discovery.fish
/usr/share/zsh/site-functions/_discovery
%dir /usr/share/doc/discovery
%license /usr/share/doc/discovery/copyright
%doc /usr/share/man/man1/discovery.1.gz

%post
%include %{_topdir}/steps.sh
create_user
# The argument is the number of installed versions after this step.
[ "$1" != 1 ] || create_directories

%posttrans
%include %{_topdir}/steps.sh
# Only now has rpm removed the files of the previous version.
restart_running_agent

%preun
%include %{_topdir}/steps.sh
[ "$1" != 0 ] || stop_agent

%postun
%include %{_topdir}/steps.sh
[ "$1" != 0 ] || disable_unit
reload_units
